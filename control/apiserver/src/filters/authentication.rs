//! Identifies a request's user by a client certificate or a bearer token, and refuses revoked machines.

use crate::authentication::revocation;
use crate::authorization::views::View;
use crate::connection::peer::Peer;
use crate::connection::streams::Abort;
use crate::request::context::RequestContext;
use crate::server::ApiServer;
use caravel_api::ApiError;
use caravel_auth::{AuthnError, Method, UserInfo, authn};
use caravel_store::Epoch;
use http::header;

/// After a failure, the user is anonymous.
pub(crate) async fn authenticate(
    api: &ApiServer,
    context: &mut RequestContext,
    extensions: &http::Extensions,
) -> Result<(), ApiError> {
    identify(api, context, extensions).await?;
    let machine = revocation::check(&api.store.snapshot(), &context.user).map_err(|revoked| {
        context.user = UserInfo::anonymous();
        // A revoked machine retries many times a second, for as long as it runs.
        tracing::debug!(%revoked, "unauthenticated");
        ApiError::unauthorized()
    })?;
    if let Some((machine, Abort(abort))) = machine.zip(extensions.get::<Abort>()) {
        context.revocable = Some(api.machine_requests.add(machine, abort.clone()));
    }
    Ok(())
}

async fn identify(
    api: &ApiServer,
    context: &mut RequestContext,
    extensions: &http::Extensions,
) -> Result<(), ApiError> {
    let peer = extensions.get::<Peer>();
    let certificates = peer.map(|peer| &*peer.certificates).unwrap_or_default();
    // A caller in this process may bring its identity; nothing that came over a socket can.
    if let Some(user) = extensions.get::<UserInfo>() {
        context.user = user.clone();
        context.epoch = extensions.get::<Epoch>().copied();
        return Ok(());
    }
    let observe_expiry = || {
        if let Some(left) = peer.and_then(Peer::remaining_validity) {
            api.series
                .certificate_expiration
                .observe(left.as_secs_f64());
        }
    };
    let proxied = context.headers.contains_key("x-remote-user");
    if let Some(user) = peer.filter(|_| !proxied).and_then(Peer::known) {
        observe_expiry();
        context.user = user;
        context.headers.remove(header::AUTHORIZATION);
        return Ok(());
    }
    let found = api.authenticator.authenticate(
        &context.headers,
        certificates,
        &View(&api.store.snapshot()),
    );
    let refused = |error: &str| {
        let path = caravel_api::field::abbreviated(&context.info.path);
        tracing::info!(?error, %path, "unauthenticated");
        ApiError::unauthorized()
    };
    match found {
        Ok(Some(found)) => {
            if let Some(peer) = peer.filter(|_| found.method == Method::Certificate) {
                peer.remember(&found.user);
                observe_expiry();
            }
            context.user = found.user;
        }
        Ok(None) if api.authentication.allows_anonymous(&context.info.path) => {}
        Ok(None) => return Err(refused("anonymous requests to this path are disabled")),
        Err(error @ AuthnError::Token(_)) => {
            let token = authn::bearer(&context.headers).ok().flatten();
            let token = token.unwrap_or_default();
            let user = Box::pin(api.authentication.authenticate(&token)).await;
            let user = user.unwrap_or_else(|| Err(error.to_string()));
            context.user = user.map_err(|error| refused(&error))?;
        }
        Err(error) => return Err(refused(&error.to_string())),
    }
    context.headers.remove(header::AUTHORIZATION);
    Ok(())
}
