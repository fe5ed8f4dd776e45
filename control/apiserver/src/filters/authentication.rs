//! Identifies a request's user by a client certificate or a bearer token. It also refuses the
//! credentials of a machine that an administrator has revoked.

use crate::authentication::issuers::OidcAuthenticator;
use crate::authentication::revocation::{self, OpenRequests};
use crate::authorization::views::View;
use crate::connection::peer::Peer;
use crate::connection::streams::Abort;
use crate::request::context::RequestContext;
use caravel_api::ApiError;
use caravel_auth::{Authenticator, AuthnError, Method, UserInfo, authn};
use caravel_exporter::prometheus::Histogram;
use caravel_exporter::{Families, MetricsError, NO_LABELS, Registry};
use caravel_store::{Epoch, Store};
use http::header;
use std::sync::Arc;

const EXPIRY_HOURS: [f64; 14] = [
    0.0, 0.5, 1.0, 2.0, 6.0, 12.0, 24.0, 48.0, 96.0, 168.0, 720.0, 2160.0, 4320.0, 8640.0,
];

/// The inputs of authentication.
pub(crate) struct Authenticators {
    pub store: Store,
    /// Verifies client certificates and the tokens that the cluster itself issues.
    pub authenticator: Arc<Authenticator>,
    pub oidc: Arc<OidcAuthenticator>,
    /// The open requests of each node's machine. They are aborted if the machine is revoked.
    pub machine_requests: Arc<OpenRequests>,
    pub certificate_expiration: Histogram,
}

pub(crate) fn register_certificate_expiration(
    registry: &Registry,
) -> Result<Histogram, MetricsError> {
    let mut families = Families::default();
    let histogram = families
        .histogram(
            "apiserver_client_certificate_expiration_seconds",
            "Remaining validity of the client certificate of each request.",
            NO_LABELS,
            &EXPIRY_HOURS.map(|hours| hours * 3600.0),
        )
        .with_label_values(NO_LABELS);
    registry.register(families)?;
    Ok(histogram)
}

/// Sets the request's user. After a failure, the user is anonymous.
pub(crate) async fn authenticate(
    authenticators: &Authenticators,
    context: &mut RequestContext,
    extensions: &http::Extensions,
) -> Result<(), ApiError> {
    identify(authenticators, context, extensions).await?;
    let machine =
        revocation::check(&authenticators.store.snapshot(), &context.user).map_err(|revoked| {
            context.user = UserInfo::anonymous();
            // This is logged only at debug level, because a revoked machine retries many times a
            // second.
            tracing::debug!(%revoked, "unauthenticated");
            ApiError::unauthorized()
        })?;
    // If the user is a node's machine, register the request so that a later revocation aborts it.
    if let Some(machine) = machine
        && let Some(Abort(abort)) = extensions.get::<Abort>()
    {
        context.revocable = Some(authenticators.machine_requests.add(machine, abort.clone()));
    }
    Ok(())
}

async fn identify(
    authenticators: &Authenticators,
    context: &mut RequestContext,
    extensions: &http::Extensions,
) -> Result<(), ApiError> {
    let peer = extensions.get::<Peer>();
    let certificates = peer.map(|peer| &*peer.certificates).unwrap_or_default();
    // A caller in this process passes its identity as an extension, which a request from a socket cannot have.
    if let Some(user) = extensions.get::<UserInfo>() {
        context.user = user.clone();
        // A controller also passes its leader's term, so that its writes fail under a new leader.
        context.epoch = extensions.get::<Epoch>().copied();
        return Ok(());
    }
    let observe_expiry = || {
        if let Some(left) = peer.and_then(Peer::remaining_validity) {
            authenticators
                .certificate_expiration
                .observe(left.as_secs_f64());
        }
    };
    // The connection caches the user of its client certificate. The cache does not apply to a front
    // proxy, which names a different user in the headers of each request.
    let proxied = context.headers.contains_key("x-remote-user");
    if let Some(user) = peer.filter(|_| !proxied).and_then(Peer::cached_user) {
        observe_expiry();
        context.user = user;
        context.headers.remove(header::AUTHORIZATION);
        return Ok(());
    }
    let found = authenticators.authenticator.authenticate(
        &context.headers,
        certificates,
        &View(&authenticators.store.snapshot()),
    );
    let refused = |error: &str| {
        let path = caravel_api::field::abbreviated(&context.info.path);
        tracing::info!(?error, %path, "unauthenticated");
        ApiError::unauthorized()
    };
    match found {
        Ok(Some(found)) => {
            if let Some(peer) = peer.filter(|_| found.method == Method::Certificate) {
                peer.cache_user(&found.user);
                observe_expiry();
            }
            context.user = found.user;
        }
        Ok(None) if authenticators.oidc.allows_anonymous(&context.info.path) => {}
        Ok(None) => return Err(refused("anonymous requests to this path are disabled")),
        // The cluster did not accept the token as one of its own, so try the OIDC providers.
        Err(error @ AuthnError::Token(_)) => {
            let token = authn::bearer(&context.headers).ok().flatten();
            let token = token.unwrap_or_default();
            let user = Box::pin(authenticators.oidc.authenticate(&token)).await;
            let user = user.unwrap_or_else(|| Err(error.to_string()));
            context.user = user.map_err(|error| refused(&error))?;
        }
        Err(error) => return Err(refused(&error.to_string())),
    }
    context.headers.remove(header::AUTHORIZATION);
    Ok(())
}
