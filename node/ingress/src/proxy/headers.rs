//! Validates requests, and rewrites the headers of requests and responses that are forwarded. This
//! module does no I/O.

use std::borrow::Cow;
use std::net::{IpAddr, Ipv6Addr};

use caravel_gateway::path;
use caravel_ingress_rules::Variables;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Uri};
use http::{Method, Request, Version};

use crate::proxy::body::{self, Body};

const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Added once per pass through a Caravel proxy, to detect loops. `Via` is not used, because it
/// turns off compression in nginx.
const HOP: HeaderName = HeaderName::from_static("x-caravel-hop");
const MAX_HOPS: usize = 4;
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

#[derive(Clone, Copy)]
pub(crate) struct Client {
    pub ip: IpAddr,
    pub is_tls: bool,
    /// The port that the client connected to.
    pub port: u16,
    /// Whether a trusted proxy has sent the request.
    pub is_forwarded: bool,
}

impl Client {
    /// Describes the request for the evaluation of variables in Ingress annotations.
    pub fn request<'a>(
        &self,
        head: &'a Parts,
        authority: &'a Authority,
        host: &'a str,
    ) -> Variables<'a> {
        Variables {
            head,
            host,
            authority: authority.as_str(),
            client: self.ip,
            is_tls: self.is_tls,
        }
    }
}

/// Resolves the dot segments of the path, and returns the host that the request is for.
///
/// # Errors
/// Fails if a backend could interpret the request differently than the proxy does. The error is the
/// body of the 400 response.
pub(crate) fn check(head: &mut Parts) -> Result<Authority, &'static str> {
    let headers = &head.headers;
    if head.method == Method::CONNECT || !head.uri.path().starts_with('/') {
        return Err("the request target must be a path\n");
    }
    let uri_authority = head.uri.authority().cloned();
    if let Cow::Owned(mut target) =
        path::resolved(head.uri.path()).map_err(path::PathError::message)?
    {
        target.extend(head.uri.query().into_iter().flat_map(|query| ["?", query]));
        head.uri = PathAndQuery::try_from(target)
            .map_err(|_| "the path is not valid\n")?
            .into();
    }
    // The only transfer encoding that is accepted is a single `chunked`.
    let mut encodings = headers.get_all(header::TRANSFER_ENCODING).iter();
    if let Some(first) = encodings.next()
        && (!first.as_bytes().eq_ignore_ascii_case(b"chunked") || encodings.next().is_some())
    {
        return Err("the length of the body is ambiguous\n");
    }
    let mut hosts = headers.get_all(header::HOST).iter();
    // Health checks send HTTP/1.0 without a host. They get the host `_`, which no rule can name, so
    // only the rules without a host apply.
    let is_hostless = uri_authority.is_none() && !headers.contains_key(header::HOST);
    if is_hostless && head.version == Version::HTTP_10 {
        return Ok(Authority::from_static("_"));
    }
    let header_authority: Option<Authority> = hosts
        .next()
        .and_then(|value| value.as_bytes().try_into().ok());
    let is_host_repeated = hosts.next().is_some();
    match uri_authority.or(header_authority) {
        Some(authority) if !is_host_repeated && is_host_and_port(&authority) => Ok(authority),
        _ => Err("the request must have one valid Host header\n"),
    }
}

/// Whether the authority is a host with at most a numeric port (RFC 9110, 7.2). `Authority` also
/// accepts `a.test:b.test`, from which a backend might read a different host than the proxy.
fn is_host_and_port(authority: &Authority) -> bool {
    let (text, host) = (authority.as_str(), authority.host());
    let is_host = match host.strip_prefix('[') {
        // An IPv6 zone, such as `%eth0`, may follow the address.
        Some(rest) => {
            let address = rest.split(['%', ']']).next();
            address.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
        }
        None => !host.is_empty() && !host.contains('['),
    };
    let is_port = |rest: &str| {
        let digits = rest.strip_prefix(':');
        rest.is_empty()
            || digits.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))
    };
    is_host && text.strip_prefix(host).is_some_and(is_port)
}

/// Whether a load balancer in front claims to have terminated TLS. A client that forges this header
/// only avoids the redirect to HTTPS.
pub(crate) fn claims_https(head: &Parts) -> bool {
    let claimed = head.headers.get("x-forwarded-proto");
    claimed.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"https"))
}

/// Returns the host as the routing table has it: in lower case, without a port or a trailing dot.
pub(crate) fn host_name(host: &Authority) -> Cow<'_, str> {
    let name = host.host().trim_end_matches('.');
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        name.to_ascii_lowercase().into()
    } else {
        name.into()
    }
}

/// Formats an IP address as a header value.
pub(crate) fn address(ip: IpAddr) -> HeaderValue {
    ip.to_string()
        .try_into()
        .unwrap_or(HeaderValue::from_static("unknown"))
}

/// Whether the request has passed too many proxies, as when an endpoint is the proxy's own address.
pub(crate) fn is_looping(head: &Parts) -> bool {
    head.headers.get_all(HOP).iter().nth(MAX_HOPS - 1).is_some()
}

pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    headers
        .get(header::EXPECT)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

pub(crate) fn is_grpc(head: &Parts) -> bool {
    let kind = head
        .headers
        .get(header::CONTENT_TYPE)
        .map(HeaderValue::as_bytes);
    head.version == Version::HTTP_2
        && kind.is_some_and(|value| {
            value == b"application/grpc" || value.starts_with(b"application/grpc+")
        })
}

pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // Shortcut: most messages have no hop-by-hop header, or only `Connection: keep-alive`. One scan
    // that confirms this is cheaper than a lookup of each name.
    let is_hop_by_hop = |name: &HeaderName| HOP_BY_HOP.contains(&name.as_str());
    let allows_shortcut = |(name, value): (&HeaderName, &HeaderValue)| {
        !is_hop_by_hop(name) || name == header::CONNECTION && value == "keep-alive"
    };
    if headers.iter().all(allows_shortcut) {
        headers.remove(header::CONNECTION);
        return;
    }
    // The headers that `Connection` lists are hop-by-hop too.
    let listed = headers.get_all(header::CONNECTION).iter();
    let listed = listed.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let listed: Vec<_> = listed
        .filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok())
        .collect();
    for name in listed {
        headers.remove(name);
    }
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Turns `head` into the request to an HTTP/1.1 backend. It sets the usual `X-Forwarded-*` headers,
/// with `address` as the client's IP. Other `X-Forwarded-*` headers, and a given
/// `X-Forwarded-Host`, are kept only if a trusted proxy sent them.
pub(crate) fn forward(
    head: &mut Parts,
    host: &Authority,
    client: Client,
    address: HeaderValue,
) -> Result<(), http::Error> {
    let headers = &mut head.headers;
    remove_hop_by_hop(headers);
    let scheme = HeaderValue::from_static(if client.is_tls { "https" } else { "http" });
    let mut dropped = Vec::new();
    for (name, value) in headers.iter_mut() {
        match name.as_str() {
            // CGI-style servers read `Proxy` as the variable HTTP_PROXY. This proxy answers
            // `Expect` itself, and does not forward the trailers that `Trailer` announces.
            "forwarded" | "proxy" | "expect" | "trailer" => dropped.push(name.clone()),
            // Some applications trust this header, because ingress-nginx always sets it.
            "x-scheme" => *value = scheme.clone(),
            // Only a trusted proxy may set these headers. A spelling with `_` is always dropped,
            // because a CGI-style backend could confuse it with a header that is set below.
            text if is_forwarding_header(text) && (!client.is_forwarded || text.contains('_')) => {
                dropped.push(name.clone())
            }
            _ => {}
        }
    }
    for name in dropped {
        headers.remove(name);
    }
    // HTTP/2 clients split `Cookie` into several fields, which HTTP/1.1 needs joined.
    if head.version == Version::HTTP_2 && headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        let cookies = Vec::from_iter(
            headers
                .get_all(header::COOKIE)
                .iter()
                .map(HeaderValue::as_bytes),
        );
        headers.insert(header::COOKIE, cookies.join(&b"; "[..]).try_into()?);
    }
    let host_value = match headers.get(header::HOST) {
        Some(sent) if sent == host.as_str() => sent.clone(),
        _ => host.as_str().try_into()?,
    };
    let port = match client.port {
        80 => HeaderValue::from_static("80"),
        443 => HeaderValue::from_static("443"),
        other => other.into(),
    };
    headers.reserve(7);
    headers.insert(header::HOST, host_value.clone());
    headers.append(HOP, HeaderValue::from_static("1"));
    headers.insert(FORWARDED_FOR, address.clone());
    headers.insert(REAL_IP, address);
    headers.entry(FORWARDED_HOST).or_insert(host_value);
    headers.insert(FORWARDED_PROTO, scheme);
    headers.insert(FORWARDED_PORT, port);
    if head.uri.authority().is_some() {
        head.uri = head
            .uri
            .path_and_query()
            .cloned()
            .map_or_else(Uri::default, Uri::from);
    }
    head.version = Version::HTTP_11;
    Ok(())
}

/// Whether the header is `X-Forwarded-*` or `X-Real-IP`. A spelling with `_` counts too, because
/// CGI-style servers read `_` as `-`.
fn is_forwarding_header(name: &str) -> bool {
    if !name.starts_with('x') {
        return false;
    }
    let mut words = name.split(['-', '_']);
    match (words.next(), words.next()) {
        (Some("x"), Some("forwarded")) => words.next().is_some(),
        (Some("x"), Some("real")) => words.eq(["ip"]),
        _ => false,
    }
}

/// Turns a backend's response headers into those for the client.
///
/// # Errors
/// Fails if the response has an unknown transfer encoding. The error is the body of the 502
/// response.
pub(crate) fn forward_response(headers: &mut HeaderMap) -> Result<(), &'static str> {
    if let Some(encoding) = headers.get(header::TRANSFER_ENCODING) {
        // The header is removed below, so the client would mistake an encoded body for the content.
        if !["chunked", "identity"]
            .iter()
            .any(|known| encoding.as_bytes().eq_ignore_ascii_case(known.as_bytes()))
        {
            return Err("the backend's response has an unknown Transfer-Encoding\n");
        }
        headers.remove(header::CONTENT_LENGTH);
    }
    keep_first_content_length(headers);
    remove_hop_by_hop(headers);
    Ok(())
}

/// hyper accepts a repeated `Content-Length`, but only one may be forwarded (RFC 9110, 8.6).
fn keep_first_content_length(headers: &mut HeaderMap) {
    let header::Entry::Occupied(mut lengths) = headers.entry(header::CONTENT_LENGTH) else {
        return;
    };
    let first_line = lengths.get().as_bytes();
    let is_repeated = lengths.iter().nth(1).is_some() || first_line.contains(&b',');
    if !is_repeated {
        return;
    }
    let first_length = first_line
        .split(|byte| *byte == b',')
        .next()
        .unwrap_or_default();
    if let Ok(value) = HeaderValue::from_bytes(first_length.trim_ascii()) {
        lengths.insert(value);
    }
}

/// Returns the head of the copy of a request that goes to a mirror backend. If the mirror routed
/// back to the same Gateway, each copy would be mirrored again. So the copy's hop count is raised
/// to the limit, and every Caravel proxy refuses it.
pub(crate) fn mirrored(request: &Request<Body>) -> Request<Body> {
    let mut copy = body::head_of(request);
    while copy.headers().get_all(HOP).iter().count() < MAX_HOPS {
        copy.headers_mut()
            .append(HOP, HeaderValue::from_static("1"));
    }
    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(target: &str, headers: &[(&str, &str)]) -> Parts {
        let request = headers
            .iter()
            .fold(http::Request::get(target), |request, (name, value)| {
                request.header(*name, *value)
            });
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn a_mirrored_request_cannot_enter_the_proxy_again() {
        let request = Request::from_parts(head("/", &[("host", "a.test")]), body::empty());
        let copy = mirrored(&request);
        assert!(is_looping(&copy.into_parts().0));
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        let (host, chunked) = (("host", "A.test.:80"), ("transfer-encoding", "chunked"));
        for (target, headers, expected) in [
            ("/a/..b/.c?d=/../", &[host, chunked][..], Some("a.test")),
            ("http://b.test/", &[host], Some("b.test")),
            ("/", &[], None),
            ("/", &[host, host], None),
            ("/", &[("host", "user@a.test")], None),
            ("/", &[("host", "a.test/b")], None),
            ("/", &[("host", "a.test@a.test")], None),
            ("/", &[("host", "a.test:b.test")], None),
            ("/", &[("host", "a.test:+80")], None),
            ("http://a.test:b.test/", &[host], None),
            ("/", &[("host", ":80")], None),
            ("/", &[("host", "a.test:")], Some("a.test")),
            ("/", &[("host", "[::1]:80")], Some("[::1]")),
            ("/", &[("host", "[::1]b.test")], None),
            ("/", &[("host", "[b.test]")], None),
            ("/", &[("host", "a[b.test]")], None),
            ("*", &[host], None),
            ("http://b.test/a/../b", &[host], Some("b.test")),
            // These paths climb above the root, or have a `..` that only some backends resolve.
            ("/a/../../b", &[host], None),
            ("/a/%2E%2e%2Fb", &[host], None),
            ("/a/..;/b", &[host], None),
            ("/", &[host, ("transfer-encoding", "gzip, chunked")], None),
        ] {
            let host = check(&mut head(target, headers))
                .ok()
                .map(|host| host_name(&host).into_owned());
            assert_eq!(host.as_deref(), expected, "{target} {headers:?}");
        }
    }

    #[test]
    fn a_client_cannot_forge_or_remove_the_forwarding_headers() {
        let sent = [
            ("host", "other"),
            ("x-forwarded-for", "192.0.2.66"),
            ("x_forwarded_user", "admin"),
            ("forwarded", "for=192.0.2.66"),
            ("connection", "x-real-ip, private"),
            ("private", "1"),
            ("x-scheme", "gopher"),
            ("upgrade", "h2c"),
            ("cookie", "a=1"),
            ("cookie", "b=2"),
        ];
        let mut head = head("https://a.test/b?c", &sent);
        head.version = Version::HTTP_2;
        let client = Client {
            ip: [192, 0, 2, 1].into(),
            is_tls: true,
            port: 443,
            is_forwarded: false,
        };
        forward(
            &mut head,
            &Authority::from_static("a.test"),
            client,
            address(client.ip),
        )
        .unwrap();
        let mut lines = Vec::from_iter(
            head.headers
                .iter()
                .map(|(name, value)| format!("{name}={}", value.to_str().unwrap())),
        );
        lines.sort();
        assert_eq!(head.uri, "/b?c");
        assert_eq!(
            lines.join(" "),
            "cookie=a=1; b=2 host=a.test x-caravel-hop=1 x-forwarded-for=192.0.2.1 x-forwarded-host=a.test x-forwarded-port=443 x-forwarded-proto=https x-real-ip=192.0.2.1 x-scheme=https"
        );
    }
}
