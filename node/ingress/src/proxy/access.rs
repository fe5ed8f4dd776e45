//! Whether a request passes an Ingress's authentication, and what that changes in it and in its response.

use std::sync::Arc;

use caravel_ingress_rules::{Basic, External, Features, Route, Variables, acme};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::connection::Connection;
use crate::guards::basic::Denial;
use crate::guards::external::{Call, Failure};
use crate::routes::Routes;

/// The response to a request that may not pass.
pub(crate) struct Denied {
    pub status: StatusCode,
    pub text: &'static str,
    pub headers: HeaderMap,
}

/// The headers of the authentication service's response, if it was that which let the request pass.
#[derive(Default)]
pub(crate) struct Granted(HeaderMap);

pub(crate) struct Access<'a> {
    pub connection: &'a Arc<Connection>,
    pub routes: &'a Routes,
    pub route: Route<'a>,
    pub features: &'a Features,
    pub request: &'a Variables<'a>,
}

impl Access<'_> {
    /// `forwarded` makes the head that an HTTP/1.1 backend would get.
    pub async fn check(
        &self,
        forwarded: impl FnOnce() -> Option<Parts>,
    ) -> Result<Granted, Denied> {
        let (features, options) = (self.features, &self.route.backend.options);
        let is_listed = features.satisfy_any && !options.allowed.is_empty();
        // cert-manager can add its solver's path to the Ingress itself.
        let is_challenge = self.route.path().starts_with(acme::PATH);
        if (is_listed || is_challenge) && options.admits(self.request.client) {
            return Ok(Granted::default());
        }
        let by_password = match &features.basic {
            Some(basic) => Some(self.basic(basic).await),
            None => None,
        };
        match (by_password, &features.external) {
            (Some(Ok(())), _) if features.satisfy_any => Ok(Granted::default()),
            (Some(Err(first)), Some(external)) if features.satisfy_any => {
                let second = self.external(external, forwarded()).await;
                second.map_err(|second| {
                    if second.status == StatusCode::FOUND {
                        second
                    } else {
                        first
                    }
                })
            }
            (Some(Err(denied)), _) => Err(denied),
            (_, Some(external)) => self.external(external, forwarded()).await,
            (_, None) => Ok(Granted::default()),
        }
    }

    async fn basic(&self, basic: &Basic) -> Result<(), Denied> {
        let passwords = &self.connection.shared.passwords;
        let checked = passwords
            .check(&basic.users, &self.request.head.headers)
            .await;
        checked.map_err(|denial| match denial {
            Denial::Unauthorized => {
                let mut denied = Denied::from(UNAUTHORIZED);
                denied
                    .headers
                    .insert(header::WWW_AUTHENTICATE, basic.challenge.clone());
                denied
            }
            Denial::NoUsers => (
                StatusCode::SERVICE_UNAVAILABLE,
                "the Secret of auth-secret is missing or has no usable user\n",
            )
                .into(),
            Denial::Busy => (
                StatusCode::SERVICE_UNAVAILABLE,
                "too many passwords are waiting to be checked\n",
            )
                .into(),
        })
    }

    async fn external(
        &self,
        external: &External,
        forwarded: Option<Parts>,
    ) -> Result<Granted, Denied> {
        let shared = &self.connection.shared;
        let call = Call {
            external,
            backend: self.route.backend,
            request: self.request,
            routes: self.routes,
            egress: &shared.egress,
            pool: &shared.pool,
            account: &self.connection.account,
        };
        let (status, headers) = call.send(forwarded.ok_or(MALFORMED)?).await?;
        let mut denied = match (status, &external.signin) {
            _ if status.is_success() => return Ok(Granted(headers)),
            (StatusCode::UNAUTHORIZED, Some(signin)) => {
                let url = signin
                    .expand(self.request, &[])
                    .and_then(|url| HeaderValue::try_from(url).ok());
                let mut denied = Denied::from((StatusCode::FOUND, ""));
                denied
                    .headers
                    .insert(header::LOCATION, url.ok_or(MALFORMED)?);
                denied
            }
            (StatusCode::UNAUTHORIZED, None) => {
                let mut denied = Denied::from(UNAUTHORIZED);
                copy(&header::WWW_AUTHENTICATE, &headers, &mut denied.headers);
                denied
            }
            (StatusCode::FORBIDDEN, _) => (status, "403 forbidden\n").into(),
            _ => (
                StatusCode::INTERNAL_SERVER_ERROR,
                "the authentication service answered neither 2xx, 401 nor 403\n",
            )
                .into(),
        };
        if denied.status == StatusCode::FOUND || external.always_sets_cookie {
            copy(&header::SET_COOKIE, &headers, &mut denied.headers);
        }
        Err(denied)
    }
}

const UNAUTHORIZED: Failure = (StatusCode::UNAUTHORIZED, "401 unauthorized\n");
const MALFORMED: Failure = (StatusCode::BAD_REQUEST, "the request cannot be forwarded\n");

impl From<Failure> for Denied {
    fn from((status, text): Failure) -> Self {
        let headers = HeaderMap::new();
        Self {
            status,
            text,
            headers,
        }
    }
}

impl Granted {
    /// A backend trusts the headers of `auth-response-headers`, so the client's own are removed however the request passed.
    pub fn change_request(&self, features: &Features, headers: &mut HeaderMap) {
        if features.basic.is_some() {
            headers.remove(header::AUTHORIZATION);
        }
        let Some(external) = &features.external else {
            return;
        };
        let dashed = |name: &HeaderName| name.as_str().replace('_', "-");
        let trusted = Vec::from_iter(external.response_headers.iter().map(dashed));
        for name in Vec::from_iter(
            headers
                .keys()
                .filter(|name| trusted.contains(&dashed(name)))
                .cloned(),
        ) {
            headers.remove(name);
        }
        for name in &external.response_headers {
            if !headers.contains_key(name) {
                copy(name, &self.0, headers);
            }
        }
    }

    pub fn change_response(
        &self,
        features: &Features,
        status: StatusCode,
        headers: &mut HeaderMap,
    ) {
        let always = features
            .external
            .as_ref()
            .is_some_and(|it| it.always_sets_cookie);
        if always || status.is_success() || status.is_redirection() {
            copy(&header::SET_COOKIE, &self.0, headers);
        }
    }

    pub fn size(&self) -> usize {
        crate::shares::size_of_headers(&self.0)
    }
}

fn copy(name: &HeaderName, from: &HeaderMap, to: &mut HeaderMap) {
    for value in from.get_all(name) {
        to.append(name, value.clone());
    }
}
