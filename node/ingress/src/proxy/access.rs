//! Authenticates a request as its route requires, and applies the resulting header changes to the
//! request and its response.
//!
//! A route may have basic authentication, an external authentication service, or both. A
//! `LocalResponse` is a response from the proxy itself, such as a denial.

use std::sync::Arc;

use caravel_ingress_rules::{Basic, External, Features, acme};
use http::request::Parts;
use http::{HeaderMap, HeaderName, StatusCode, header};

use super::exchange::{MALFORMED, RequestContext};
use crate::guards::basic::Denial;
use crate::guards::external::Call;
use crate::limits::shares::{Account, Charge, size_of_headers};
use crate::proxy::body::AbortReason;
use crate::proxy::page::{self, ErrorPage, LocalResponse};

const UNAUTHORIZED: ErrorPage = ErrorPage::new(StatusCode::UNAUTHORIZED, "401 unauthorized\n");

/// The result of a successful authentication.
pub(super) struct Granted<'a> {
    features: &'a Features,
    /// The headers of the authentication service's response, if that service admitted the request.
    headers: HeaderMap,
    /// Counts `headers` against the client's memory limit until this is dropped.
    _charge: Charge,
}

struct Access<'a> {
    context: &'a RequestContext<'a>,
    account: &'a Arc<Account>,
    head: &'a Parts,
}

/// Authenticates the request. Returns `None` for a route without authentication.
pub(super) async fn check<'a>(
    context: &RequestContext<'a>,
    account: &Arc<Account>,
    head: &Parts,
) -> Result<Option<Box<Granted<'a>>>, LocalResponse> {
    let Some(features) = context
        .route
        .features()
        .filter(|features| features.authenticates())
    else {
        return Ok(None);
    };
    // Count the request as open during authentication, so that the connection is not idle.
    let _busy = context.connection.track(context.route.timeout);
    let headers = Box::pin(
        Access {
            context,
            account,
            head,
        }
        .check(features),
    )
    .await?;
    let charge = account
        .charge(2 * size_of_headers(&headers))
        // The client is over its share of the proxy's memory.
        .map_err(|_| ErrorPage::from(AbortReason::OverShare))?;
    Ok(Some(Box::new(Granted {
        features,
        headers,
        _charge: charge,
    })))
}

impl Access<'_> {
    async fn check(self, features: &Features) -> Result<HeaderMap, LocalResponse> {
        let route = self.context.route;
        // With `satisfy: any`, a client on the IP allowlist needs no other authentication.
        let allowlist_suffices = features.satisfy_any && !route.options.allowed.is_empty();
        // ACME challenges need no authentication. cert-manager may add the challenge's path to the
        // protected Ingress itself, and the CA has no credentials.
        let is_challenge = route.path.starts_with(acme::PATH);
        if (allowlist_suffices || is_challenge) && route.options.admits(self.context.client.ip) {
            return Ok(HeaderMap::new());
        }
        let by_password = match &features.basic {
            Some(basic) => Some(self.basic(basic).await),
            None => None,
        };
        // With `satisfy: any`, one method suffices. Otherwise all that are set must pass.
        match (by_password, &features.external) {
            (Some(Ok(())), _) if features.satisfy_any => Ok(HeaderMap::new()),
            (Some(Err(password_prompt)), Some(external)) if features.satisfy_any => {
                let by_service = self.external(external).await;
                // If both fail, respond with the service's redirect to its sign-in page, if there
                // is one.
                by_service.map_err(|denied| {
                    if denied.status() == StatusCode::FOUND {
                        denied
                    } else {
                        password_prompt
                    }
                })
            }
            // The password is wrong, and no other method can make up for it.
            (Some(Err(denied)), _) => Err(denied),
            // The password is correct or is not needed, so the service decides.
            (_, Some(external)) => self.external(external).await,
            (_, None) => Ok(HeaderMap::new()),
        }
    }

    async fn basic(&self, basic: &Basic) -> Result<(), LocalResponse> {
        let passwords = &self.context.connection.shared.passwords;
        let checked = passwords.check(&basic.users, &self.head.headers).await;
        checked.map_err(|denial| match denial {
            Denial::Unauthorized => {
                let mut denied = LocalResponse::from(UNAUTHORIZED);
                denied
                    .headers_mut()
                    .insert(header::WWW_AUTHENTICATE, basic.challenge.clone());
                denied
            }
            Denial::NoUsers => ErrorPage::unavailable(
                "the Secret of auth-secret is missing or has no usable user\n",
            )
            .into(),
            Denial::Busy => {
                ErrorPage::unavailable("too many passwords are waiting to be checked\n").into()
            }
        })
    }

    async fn external(&self, external: &External) -> Result<HeaderMap, LocalResponse> {
        let context = self.context;
        let request = &context.request(self.head);
        let call = Call {
            external,
            ingress: context.route.owner,
            timeout: context.route.timeout,
            request,
            routes: &context.state.routes,
            connection: context.connection,
            account: self.account,
        };
        // The service gets the request's headers as a backend would.
        let mut forwarded = self.head.clone();
        context.forward(&mut forwarded)?;
        let (status, headers) = call.send(forwarded).await?;
        let mut denied = match (status, &external.signin) {
            _ if status.is_success() => return Ok(headers),
            (StatusCode::UNAUTHORIZED, Some(signin)) => page::redirect(
                StatusCode::FOUND,
                signin.expand(request, &[]).ok_or(MALFORMED)?,
            ),
            (StatusCode::UNAUTHORIZED, None) => {
                let mut denied = LocalResponse::from(UNAUTHORIZED);
                copy(&header::WWW_AUTHENTICATE, &headers, denied.headers_mut());
                denied
            }
            (StatusCode::FORBIDDEN, _) => ErrorPage::new(status, "403 forbidden\n").into(),
            _ => ErrorPage::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "the authentication service returned a status other than 2xx, 401 or 403\n",
            )
            .into(),
        };
        if denied.status() == StatusCode::FOUND || external.always_sets_cookie {
            copy(&header::SET_COOKIE, &headers, denied.headers_mut());
        }
        Err(denied)
    }
}

impl Granted<'_> {
    /// Copies the headers that `auth-response-headers` lists from the authentication service's
    /// response into the request. Backends trust these headers, so any that the client sent are
    /// removed, even if the request was admitted without that service.
    pub fn change_request(&self, headers: &mut HeaderMap) {
        let Some(external) = &self.features.external else {
            return;
        };
        // Some servers read `_` as `-`, so the client's headers are removed in both spellings.
        let dashed = |name: &HeaderName| name.as_str().replace('_', "-");
        let trusted = Vec::from_iter(external.response_headers.iter().map(dashed));
        let is_trusted = |name: &&HeaderName| trusted.contains(&dashed(name));
        let sent_by_client = Vec::from_iter(headers.keys().filter(is_trusted).cloned());
        for name in sent_by_client {
            headers.remove(name);
        }
        for name in &external.response_headers {
            // A name that is listed twice is copied only once.
            if !headers.contains_key(name) {
                copy(name, &self.headers, headers);
            }
        }
    }

    /// Removes `Authorization` after basic authentication, because the password was meant for the
    /// proxy.
    pub fn remove_password(&self, headers: &mut HeaderMap) {
        if self.features.basic.is_some() {
            headers.remove(header::AUTHORIZATION);
        }
    }

    /// Adds the authentication service's cookies to the response.
    pub fn change_response(&self, status: StatusCode, headers: &mut HeaderMap) {
        let always = self
            .features
            .external
            .as_ref()
            .is_some_and(|external| external.always_sets_cookie);
        if always || status.is_success() || status.is_redirection() {
            copy(&header::SET_COOKIE, &self.headers, headers);
        }
    }
}

fn copy(name: &HeaderName, from: &HeaderMap, to: &mut HeaderMap) {
    for value in from.get_all(name) {
        to.append(name, value.clone());
    }
}
