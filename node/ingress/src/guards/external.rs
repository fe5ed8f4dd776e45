//! External authentication, like nginx's `auth_request`. The service at the Ingress's `auth-url`
//! gets the request's headers, and responds with 2xx, 401 or 403.
//!
//! Connections to that service count against the memory limit of the Ingress's namespace, as
//! connections to backends do.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectName;
use caravel_gateway::{config, path};
use caravel_ingress_rules::{AuthUrl, External, Rewritten, Variables};
use http::request::Parts;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::timeout;

use crate::limits::shares::{Account, MAX_BUFFER_BYTES, size_of_headers, size_of_target};
use crate::pool::Target;
use crate::pool::backend_tls::BackendTls;
use crate::pool::balancer::Pods;
use crate::proxy::body::{self, AbortReason};
use crate::proxy::page::ErrorPage;
use crate::routing::routes::Routes;
use crate::routing::upstreams::Upstream;
use crate::server::connection::Connection;

const DEADLINE: Duration = Duration::from_secs(10);
/// The time limit for reading the response's body, which is read only to reuse the connection.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

const INVALID: ErrorPage =
    ErrorPage::bad_request("the request cannot be sent to the authentication service\n");
const TIMED_OUT: ErrorPage = ErrorPage::new(
    StatusCode::GATEWAY_TIMEOUT,
    "the authentication service did not respond in time\n",
);

/// One call to the authentication service, made for one request of a client.
pub(crate) struct Call<'a> {
    /// The Ingress's settings for external authentication.
    pub external: &'a External,
    pub ingress: &'a ObjectName,
    pub timeout: Duration,
    /// The client's request.
    pub request: &'a Variables<'a>,
    pub routes: &'a Routes,
    pub connection: &'a Connection,
    /// The client's memory account, to which this request is charged.
    pub account: &'a Arc<Account>,
}

/// The destination of the authentication request: a Service's pods, or addresses from DNS.
enum Location {
    Service(Arc<Upstream>),
    Outside(Vec<SocketAddr>),
}

/// Where the host of the authentication request comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HostSource {
    ClientRequest,
    AuthUrl,
}

impl Call<'_> {
    /// Sends the authentication request. `forwarded` is the client's request head as an HTTP/1.1
    /// backend would get it.
    pub async fn send(&self, forwarded: Parts) -> Result<(StatusCode, HeaderMap), ErrorPage> {
        timeout(DEADLINE.min(self.timeout), self.exchange(forwarded))
            .await
            .unwrap_or(Err(TIMED_OUT))
    }

    async fn exchange(&self, mut head: Parts) -> Result<(StatusCode, HeaderMap), ErrorPage> {
        prepare(self.external, self.request, &mut head).ok_or(INVALID)?;
        // Charge the head twice, because a copy is kept for a retry.
        let size = 2 * (size_of_headers(&head.headers) + size_of_target(&head.uri));
        let _charge = self
            .account
            .charge(size)
            .map_err(|_| AbortReason::OverShare)?;
        let (location, tls) = self
            .locate(&mut head)
            .await
            .map_err(ErrorPage::unavailable)?;
        let (pods, hides_proxy_identity) = match &location {
            Location::Service(upstream) => (upstream.pods(), false),
            // `auth-url` must not bypass NetworkPolicies, which admit packets that carry the
            // proxy's mark. An outside address may be a pod's `hostPort`, so connect without it.
            Location::Outside(addresses) => (Pods::at(addresses), true),
        };
        if pods.addresses.is_empty() {
            return Err(ErrorPage::unavailable(
                "the authentication service has no endpoints\n",
            ));
        }
        let target = Target {
            hides_proxy_identity,
            ..Target::new(&self.ingress.namespace, pods, tls.as_ref())
        };
        let sent = self
            .connection
            .worker
            .pool
            .send(&target, Request::from_parts(head, body::empty()))
            .await;
        let response = sent.map_err(|failure| {
            let failures = &self.connection.shared.failures;
            failures.log(format_args!(
                "the authentication service of {} failed: {failure}",
                self.ingress
            ));
            ErrorPage::new(
                StatusCode::BAD_GATEWAY,
                "the authentication service cannot be reached\n",
            )
        })?;
        let (response_head, response_body) = response.into_parts();
        _ = timeout(
            DRAIN_TIMEOUT,
            Limited::new(response_body, MAX_BUFFER_BYTES).collect(),
        )
        .await;
        Ok((response_head.status, response_head.headers))
    }

    /// Finds the destination of `auth-url`, and the TLS settings for it. `egress.permit` fails if
    /// the Ingress's namespace may not send requests to that destination.
    async fn locate(
        &self,
        head: &mut Parts,
    ) -> Result<(Location, Option<BackendTls>), &'static str> {
        let (url, ingress) = (&self.external.url, self.ingress);
        let egress = &self.connection.shared.egress;
        // 1. `https://$host/auth` has no authority, and means the host of the client's request. The
        // client chooses that host, so it is looked up only among the Ingress rules, never in DNS.
        let Some(host) = url.authority.as_ref().map(Authority::host) else {
            let found = self.rule_in_namespace(self.request.host, head, HostSource::ClientRequest);
            return found
                .ok_or("no unguarded rule of this namespace serves the path of auth-url\n");
        };
        // 2. `http://NAME.NAMESPACE.svc/auth` names a Service of this cluster.
        let service = url
            .service
            .as_ref()
            .filter(|(_, domain)| egress.is_cluster_domain(domain));
        if let Some((service, _)) = service {
            egress
                .permit(&ingress.namespace, Some(&service.namespace), host)
                .await?;
            // The routes track the endpoints of the Service that this Ingress's `auth-url` names.
            let auth_service = self.routes.tenants.auth_service(ingress);
            let upstream = auth_service
                .map(|upstream| upstream.read().clone())
                .unwrap_or_default();
            return Ok((
                Location::Service(upstream),
                url.is_tls.then(BackendTls::unverified),
            ));
        }
        // 3. An Ingress of the same namespace serves the host, so use its backend directly.
        if matches!(url.port(), 80 | 443)
            && let Some(found) = self.rule_in_namespace(host, head, HostSource::AuthUrl)
        {
            return Ok(found);
        }
        // 4. Any other host is outside the cluster, and is resolved in DNS.
        egress.permit(&ingress.namespace, None, host).await?;
        let tenant = self
            .routes
            .tenants
            .get(&ingress.namespace)
            .ok_or("the Ingress is not served\n")?;
        let addresses = egress.resolve(&tenant.dns_cache, host, url.port()).await?;
        egress
            .permit_addresses(&ingress.namespace, &addresses, host)
            .await?;
        Ok((Location::Outside(addresses), verifying_tls(url, host)))
    }

    /// Finds a rule of the Ingress's namespace that serves the URL, and applies its rewrite to
    /// `head`. The rule must be *unguarded*, which means that it admits the client without
    /// authentication.
    ///
    /// Rules of other namespaces are never used, because any tenant could name an identity
    /// provider's host in an Ingress and receive the credentials.
    fn rule_in_namespace(
        &self,
        host: &str,
        head: &mut Parts,
        host_source: HostSource,
    ) -> Option<(Location, Option<BackendTls>)> {
        let route = self
            .routes
            .table
            .find(host, &path::normal(&path::resolved(head.uri.path()).ok()?))?;
        let options = &route.backend.options;
        let is_unguarded = route.refusal.is_none()
            && options.admits(self.request.client)
            && !options.authenticates();
        let is_same_namespace = route.backend.ingress.namespace == self.ingress.namespace;
        // A rule without a host matches any host, even that of an outside service in `auth-url`. So
        // such a rule is used only if the host comes from the client's request.
        let may_serve_host = host_source == HostSource::ClientRequest || route.has_host();
        if !(is_unguarded && is_same_namespace && may_serve_host) {
            return None;
        }
        let request = Variables {
            head,
            host,
            ..*self.request
        };
        // Skip a rule for which the proxy itself responds, for example with a redirect.
        if route.answer(&request).ok()?.is_some() {
            return None;
        }
        if let Some(Rewritten::Target(target, _)) = route.rewrite(&request).ok()? {
            head.uri = target.try_into().ok()?;
        }
        let upstream = self.routes.target(route.backend)?.upstream.read().clone();
        Some((
            Location::Service(upstream),
            options.backend_tls.then(BackendTls::unverified),
        ))
    }
}

/// Turns `head` into the authentication request, with the headers that ingress-nginx sets. Returns
/// `None` if the target or a header would be invalid, or the headers too large.
fn prepare(external: &External, request: &Variables<'_>, head: &mut Parts) -> Option<()> {
    head.method = external.method.clone();
    head.uri = Uri::try_from(external.url.target.expand(request, &[])?).ok()?;
    let headers = &mut head.headers;
    // Drop the headers that concern the body or the connection. Also drop every name with `_`: some
    // servers read `_` as `-`, so a client could forge the headers that are set below.
    let is_dropped = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "content-length" | "transfer-encoding" | "expect" | "connection" | "upgrade"
        ) || name.as_str().contains('_')
    };
    for name in Vec::from_iter(headers.keys().filter(is_dropped).cloned()) {
        headers.remove(name);
    }
    // Authentication services choose their rules by the next two headers. Remove them, because even
    // a trusted proxy in front of this one may have passed on values that the client forged.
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
    (size_of_headers(headers) <= 4 * MAX_BUFFER_BYTES).then_some(())
}

/// For an HTTPS URL, returns TLS settings that verify `host` against the node's CAs.
fn verifying_tls(url: &AuthUrl, host: &str) -> Option<BackendTls> {
    let hostname = host.trim_matches(['[', ']']).to_owned();
    let policy = config::BackendTls {
        hostname,
        ..config::BackendTls::default()
    };
    url.is_tls
        .then(|| caravel_host::blocking(|| BackendTls::new(&policy)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_ingress_rules::Options;

    #[test]
    fn a_client_cannot_forge_the_headers_that_describe_its_request() {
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
