//! External authentication, as nginx's `auth_request`: a service sees the request's head and answers 2xx, 401 or 403.
//!
//! Its connections count for the Ingress's namespace, as those to backends do.

use std::net::SocketAddr;
use std::time::Duration;

use caravel_gateway::config;
use caravel_ingress_rules::{AuthUrl, Backend, External, Rewritten, Variables};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::timeout;

use super::egress::Egress;
use crate::backend_tls::BackendTls;
use crate::body;
use crate::pool::{Anonymous, Pool};
use crate::routes::Routes;
use crate::shares::{Account, MAX_BUFFER, size_of_headers};

const DEADLINE: Duration = Duration::from_secs(10);
/// For the response's body, which is read only to keep the connection.
const DRAIN: Duration = Duration::from_millis(50);

/// The status and the text for the client.
pub(crate) type Failure = (StatusCode, &'static str);

const INVALID: Failure = (
    StatusCode::BAD_REQUEST,
    "the request cannot be sent to the authentication service\n",
);

pub(crate) struct Call<'a> {
    pub external: &'a External,
    pub backend: &'a Backend,
    pub request: &'a Variables<'a>,
    pub routes: &'a Routes,
    pub egress: &'a Egress,
    pub pool: &'a std::sync::Arc<Pool>,
    /// The client's.
    pub account: &'a std::sync::Arc<Account>,
}

impl Call<'_> {
    /// `forwarded` is the request's head as an HTTP/1.1 backend would get it.
    pub async fn send(&self, forwarded: Parts) -> Result<(StatusCode, HeaderMap), Failure> {
        let deadline = DEADLINE.min(self.backend.options.timeout);
        let late = (
            StatusCode::GATEWAY_TIMEOUT,
            "the authentication service did not respond in time\n",
        );
        timeout(deadline, self.exchange(forwarded))
            .await
            .unwrap_or(Err(late))
    }

    async fn exchange(&self, mut head: Parts) -> Result<(StatusCode, HeaderMap), Failure> {
        prepare(self.external, self.request, &mut head).ok_or(INVALID)?;
        // It is kept twice, for a retry.
        let size = 2
            * (size_of_headers(&head.headers)
                + head.uri.path_and_query().map_or(0, |it| it.as_str().len()));
        let full = (
            StatusCode::TOO_MANY_REQUESTS,
            "too many open requests from this address\n",
        );
        let _charge = self.account.charge(size).map_err(|_| full)?;
        let located = self.locate(&mut head).await;
        let (addresses, tls) = located.map_err(|why| (StatusCode::SERVICE_UNAVAILABLE, why))?;
        if addresses.is_empty() {
            return Err((
                StatusCode::SERVICE_UNAVAILABLE,
                "the authentication service has no endpoints\n",
            ));
        }
        let (ingress, request) = (
            &self.backend.ingress,
            Request::from_parts(head, body::text("")),
        );
        let sent = self
            .pool
            .send(&ingress.namespace, &addresses, tls.as_ref(), request)
            .await;
        let (response, _lease) = sent.map_err(|error| {
            tracing::debug!(?ingress, %error, "an authentication service failed");
            (
                StatusCode::BAD_GATEWAY,
                "the authentication service cannot be reached\n",
            )
        })?;
        let (head, body) = response.into_parts();
        _ = timeout(DRAIN, Limited::new(body, MAX_BUFFER).collect()).await;
        Ok((head.status, head.headers))
    }

    /// A Service, else a rule of the same namespace, else a host outside the cluster.
    async fn locate(
        &self,
        head: &mut Parts,
    ) -> Result<(Vec<SocketAddr>, Option<BackendTls>), &'static str> {
        let (url, ingress) = (&self.external.url, &self.backend.ingress);
        let Some(host) = url.authority.as_ref().map(Authority::host) else {
            let own = self.own_rule(self.request.host, head, true);
            return own.ok_or("no unguarded rule of this namespace serves the path of auth-url\n");
        };
        let service = url
            .service
            .as_ref()
            .filter(|(_, domain)| self.egress.is_cluster_domain(domain));
        if let Some((service, _)) = service {
            self.egress
                .permit(&ingress.namespace, Some(&service.namespace), host)
                .await?;
            let slot = self.routes.tenants.auth_service(ingress);
            let addresses = slot
                .map(|slot| slot.read().addresses.clone())
                .unwrap_or_default();
            return Ok((addresses, url.is_tls.then(BackendTls::unverified)));
        }
        if matches!(url.port(), 80 | 443)
            && let Some(own) = self.own_rule(host, head, false)
        {
            return Ok(own);
        }
        self.egress.permit(&ingress.namespace, None, host).await?;
        let tenant = self
            .routes
            .tenants
            .get(&ingress.namespace)
            .ok_or("the Ingress is not served\n")?;
        let addresses = self
            .egress
            .resolve(&tenant.resolved, host, url.port())
            .await?;
        self.egress
            .permit_addresses(&ingress.namespace, &addresses, host)
            .await?;
        // Another node may translate it too, as for a `hostPort`.
        head.extensions.insert(Anonymous);
        Ok((addresses, verified(url, host)))
    }

    /// Another namespace's rule is never taken: anybody may name the host of an identity provider in an Ingress.
    fn own_rule(
        &self,
        host: &str,
        head: &mut Parts,
        is_own_host: bool,
    ) -> Option<(Vec<SocketAddr>, Option<BackendTls>)> {
        let route = self.routes.table.find(host, head.uri.path())?;
        let options = &route.backend.options;
        let is_open = route.refusal.is_none()
            && options.admits(self.request.client)
            && !options.authenticates();
        let is_own = route.backend.ingress.namespace == self.backend.ingress.namespace;
        if !is_open || !is_own || !is_own_host && !route.has_host() {
            return None;
        }
        let request = Variables {
            head,
            host,
            ..*self.request
        };
        if route.redirect(&request).ok()?.is_some() {
            return None;
        }
        if let Some(Rewritten::Target(target, _)) = route.rewrite(&request).ok()? {
            head.uri = target.try_into().ok()?;
        }
        let addresses = self
            .routes
            .target(route.backend)?
            .upstream
            .read()
            .addresses
            .clone();
        Some((addresses, options.backend_tls.then(BackendTls::unverified)))
    }
}

/// Sets the headers of ingress-nginx.
fn prepare(external: &External, request: &Variables<'_>, head: &mut Parts) -> Option<()> {
    head.method = external.method.clone();
    head.uri = Uri::try_from(external.url.target.expand(request, &[])?).ok()?;
    let headers = &mut head.headers;
    // Some servers read `_` as `-`, and would take the client's word for the headers below.
    let is_dropped = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "content-length" | "transfer-encoding" | "expect" | "connection" | "upgrade"
        ) || name.as_str().contains('_')
    };
    for name in Vec::from_iter(headers.keys().filter(is_dropped).cloned()) {
        headers.remove(name);
    }
    // Services choose their rules by these, and a trusted proxy in front may pass on the client's.
    for name in ["x-forwarded-uri", "x-forwarded-method"] {
        headers.remove(name);
    }
    let url = format!(
        "{}://{}{}",
        request.scheme(),
        request.authority,
        request.target()
    );
    for (name, value) in [
        (
            "host",
            external
                .url
                .authority
                .as_ref()
                .map_or(request.host, Authority::as_str),
        ),
        ("x-forwarded-host", request.authority),
        ("x-original-url", &url),
        ("x-original-uri", request.target()),
        ("x-original-method", request.head.method.as_str()),
        ("x-auth-request-redirect", request.target()),
        ("x-scheme", request.scheme()),
        ("x-sent-from", "nginx-ingress-controller"),
    ] {
        headers.insert(name, HeaderValue::try_from(value).ok()?);
    }
    for (name, template) in &external.request_headers {
        let value = template.expand(request, &[])?;
        if value.is_empty() {
            headers.remove(name);
        } else {
            headers.insert(name, value.try_into().ok()?);
        }
    }
    (size_of_headers(headers) <= 4 * MAX_BUFFER).then_some(())
}

/// By the node's CAs.
fn verified(url: &AuthUrl, host: &str) -> Option<BackendTls> {
    let hostname = host.trim_matches(['[', ']']).to_owned();
    let policy = config::BackendTls {
        hostname,
        ..config::BackendTls::default()
    };
    url.is_tls
        .then(|| caravel_threads::blocking(|| BackendTls::new(&policy)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_ingress_rules::Options;

    #[test]
    fn the_service_gets_no_client_s_word_for_what_was_requested() {
        let annotation = (
            "nginx.ingress.kubernetes.io/auth-url".into(),
            "http://sso.test/".into(),
        );
        let features = Options::of_other_controllers("a", &[annotation].into()).features;
        let external = features.unwrap().external.unwrap();
        for (name, expected) in [
            ("x-forwarded-host", &["a.test:8443"][..]),
            ("x-original-url", &["https://a.test:8443/p"]),
            ("x-forwarded-uri", &[]),
            ("x_forwarded_host", &[]),
        ] {
            let sent = Request::get("/p").header(name, "one").header(name, "two");
            let head = sent.body(()).unwrap().into_parts().0;
            let request = Variables {
                head: &head,
                host: "a.test",
                authority: "a.test:8443",
                client: [192, 0, 2, 1].into(),
                is_tls: true,
            };
            let mut forwarded = head.clone();
            prepare(&external, &request, &mut forwarded).unwrap();
            assert_eq!(
                Vec::from_iter(forwarded.headers.get_all(name)),
                expected,
                "{name}"
            );
        }
    }
}
