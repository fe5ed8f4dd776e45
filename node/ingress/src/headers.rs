//! What a request must be to be routed, and how its head changes on the way to a backend. Pure.

use std::net::IpAddr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, Uri};
use http::{Method, Request, Version};

use crate::body::{self, Body};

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

/// One for each pass through a proxy like this one. Not `Via`, which turns off compression in nginx.
const HOP: HeaderName = HeaderName::from_static("x-caravel-hop");
const MAX_HOPS: usize = 4;
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const SCHEME: HeaderName = HeaderName::from_static("x-scheme");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

#[derive(Clone, Copy)]
pub(crate) struct Client {
    pub ip: IpAddr,
    pub is_tls: bool,
    /// That it has connected to.
    pub port: u16,
}

/// In the extensions of a request that a trusted proxy has sent.
#[derive(Clone, Copy)]
pub(crate) struct Forwarded(pub Client);

/// The host that a request is for.
///
/// # Errors
/// The text of a 400, for what a backend could understand differently than the routing did.
pub(crate) fn check(head: &Parts) -> Result<Authority, &'static str> {
    let headers = &head.headers;
    if head.method == Method::CONNECT || !head.uri.path().starts_with('/') {
        return Err("the request target must be a path\n");
    }
    if has_dot_segment(head.uri.path()) {
        return Err("the path must not contain the segments . or ..\n");
    }
    let mut encodings = headers.get_all(header::TRANSFER_ENCODING).iter();
    if let Some(first) = encodings.next()
        && (!first.as_bytes().eq_ignore_ascii_case(b"chunked") || encodings.next().is_some())
    {
        return Err("the length of the body is ambiguous\n");
    }
    let mut hosts = headers.get_all(header::HOST).iter();
    // As health checks send it. No rule has this host, so those without one apply.
    let is_hostless = head.uri.authority().is_none() && !headers.contains_key(header::HOST);
    if is_hostless && head.version == Version::HTTP_10 {
        return Ok(Authority::from_static("_"));
    }
    let host = hosts
        .next()
        .and_then(|host| host.as_bytes().try_into().ok());
    let host: Option<Authority> = head.uri.authority().cloned().or(host);
    host.filter(|host| hosts.next().is_none() && !host.as_str().contains('@'))
        .ok_or("the request must have one valid Host header\n")
}

/// `/public/../admin` would match the rule for `/public`. Backends also resolve the encoded forms, and some `..;`.
pub(crate) fn has_dot_segment(path: &str) -> bool {
    let mut path = std::borrow::Cow::from(path);
    if path.contains('%') {
        path = path
            .to_ascii_lowercase()
            .replace("%2e", ".")
            .replace("%2f", "/")
            .replace("%5c", "/")
            .into();
    }
    path.split(['/', '\\'])
        .any(|segment| matches!(segment.split(';').next(), Some("." | "..")))
}

/// Whether a load balancer in front says that it has ended TLS. A client that lies only spares itself a redirect.
pub(crate) fn claims_https(head: &Parts) -> bool {
    let claimed = head.headers.get("x-forwarded-proto");
    claimed.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"https"))
}

/// As the routing table has it.
pub(crate) fn host_name(host: &Authority) -> String {
    host.host().trim_end_matches('.').to_ascii_lowercase()
}

/// An endpoint can be the proxy's own address.
pub(crate) fn is_looping(head: &Parts) -> bool {
    head.headers.get_all(HOP).iter().nth(MAX_HOPS - 1).is_some()
}

pub(crate) fn is_websocket(head: &Parts) -> bool {
    let upgrade = head.headers.get(header::UPGRADE);
    head.version == Version::HTTP_11
        && upgrade.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

pub(crate) fn is_grpc(head: &Parts) -> bool {
    let kind = head
        .headers
        .get(header::CONTENT_TYPE)
        .map(HeaderValue::as_bytes);
    head.version == Version::HTTP_2
        && kind.is_some_and(|it| it == b"application/grpc" || it.starts_with(b"application/grpc+"))
}

pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // Most messages have none, or only this one. A scan is cheaper than a lookup of each.
    let is_listed = |name: &HeaderName| HOP_BY_HOP.contains(&name.as_str());
    let is_plain = |(name, value): (&HeaderName, &HeaderValue)| {
        !is_listed(name) || name == header::CONNECTION && value == "keep-alive"
    };
    if headers.iter().all(is_plain) {
        headers.remove(header::CONNECTION);
        return;
    }
    let listed = headers.get_all(header::CONNECTION).iter();
    let listed = listed.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let listed: Vec<_> = listed
        .filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok())
        .collect();
    listed.into_iter().for_each(|name| _ = headers.remove(name));
    HOP_BY_HOP
        .into_iter()
        .for_each(|name| _ = headers.remove(name));
}

/// Makes `head` the request to a backend. What the client claims about its origin is replaced, unless it is a trusted proxy.
pub(crate) fn forward(
    head: &mut Parts,
    host: &Authority,
    client: Client,
    http2: bool,
) -> Result<(), http::Error> {
    let is_websocket = is_websocket(head) && !http2;
    let forwarded = head.extensions.get::<Forwarded>().map(|it| it.0);
    let client = forwarded.unwrap_or(client);
    let headers = &mut head.headers;
    let is_chunked = headers.contains_key(header::TRANSFER_ENCODING);
    remove_hop_by_hop(headers);
    // CGI-style servers read `_` as `-`, and `Proxy` as the variable HTTP_PROXY.
    let is_claim = |name: &&HeaderName| {
        let name = name.as_str();
        matches!(name, "forwarded" | "proxy" | "host")
            || name.starts_with('x') && (forwarded.is_none() || name.contains('_')) && {
                let name = name.replace('_', "-");
                name.starts_with("x-forwarded-") || name == "x-real-ip"
            }
    };
    for name in headers.keys().filter(is_claim).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    let scheme = if client.is_tls { "https" } else { "http" };
    let (ip, name): (HeaderValue, HeaderValue) =
        (client.ip.to_string().try_into()?, host.as_str().try_into()?);
    headers.append(HOP, HeaderValue::from_static("1"));
    headers.insert(FORWARDED_FOR, ip.clone());
    headers.insert(REAL_IP, ip);
    headers
        .entry(FORWARDED_HOST)
        .or_insert_with(|| name.clone());
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme));
    // Some applications believe it, since ingress-nginx always sets it.
    if headers.contains_key(SCHEME) {
        headers.insert(SCHEME, HeaderValue::from_static(scheme));
    }
    headers.insert(FORWARDED_PORT, client.port.into());
    let mut uri = Uri::builder();
    if http2 {
        uri = uri.scheme("http").authority(host.clone());
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    } else {
        headers.insert(header::HOST, name);
        // HTTP/2 clients split it.
        let cookies = Vec::from_iter(
            headers
                .get_all(header::COOKIE)
                .iter()
                .map(HeaderValue::as_bytes),
        );
        if cookies.len() > 1 {
            headers.insert(header::COOKIE, cookies.join(&b"; "[..]).try_into()?);
        }
        if is_chunked {
            headers.insert(
                header::TRANSFER_ENCODING,
                HeaderValue::from_static("chunked"),
            );
        }
    }
    if is_websocket {
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    }
    let target = head.uri.path_and_query().map_or("/", |it| it.as_str());
    head.uri = uri.path_and_query(target).build()?;
    head.version = if http2 {
        Version::HTTP_2
    } else {
        Version::HTTP_11
    };
    Ok(())
}

/// Replaces the host of a request that [`forward`] has prepared.
pub(crate) fn set_host(request: &mut Request<Body>, host: &Authority) {
    if request.version() == Version::HTTP_2 {
        let mut parts = request.uri().clone().into_parts();
        parts.authority = Some(host.clone());
        if let Ok(uri) = Uri::from_parts(parts) {
            *request.uri_mut() = uri;
        }
    } else if let Ok(host) = host.as_str().try_into() {
        request.headers_mut().insert(header::HOST, host);
    }
}

/// The head of a prepared request, for a mirror that may speak another version. `None` for a WebSocket.
pub(crate) fn copy_for(request: &Request<Body>, http2: bool) -> Option<Request<Body>> {
    let mut headers = request.headers().clone();
    if headers.contains_key(header::UPGRADE) {
        return None;
    }
    // No proxy like this one takes the copy, or mirrors that lead back to their Gateway would multiply it.
    while headers.get_all(HOP).iter().count() < MAX_HOPS {
        headers.append(HOP, HeaderValue::from_static("1"));
    }
    let named = headers
        .remove(header::HOST)
        .and_then(|it| it.as_bytes().try_into().ok());
    let host: Authority = request.uri().authority().cloned().or(named)?;
    let mut uri = Uri::builder().path_and_query(request.uri().path_and_query()?.clone());
    let mut copy = Request::new(body::text(""));
    if http2 {
        uri = uri.scheme("http").authority(host.clone());
        headers.remove(header::TRANSFER_ENCODING);
        *copy.version_mut() = Version::HTTP_2;
    }
    (*copy.method_mut(), *copy.uri_mut()) = (request.method().clone(), uri.build().ok()?);
    *copy.headers_mut() = headers;
    set_host(&mut copy, &host);
    Some(copy)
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
        let request = Request::from_parts(head("/", &[("host", "a.test")]), body::text(""));
        let copy = copy_for(&request, false).unwrap();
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
            ("*", &[host], None),
            ("/a/../b", &[host], None),
            ("/a/%2E%2e%2Fb", &[host], None),
            ("/a/..;/b", &[host], None),
            ("/", &[host, ("transfer-encoding", "gzip, chunked")], None),
        ] {
            let host = check(&head(target, headers))
                .ok()
                .map(|host| host_name(&host));
            assert_eq!(host.as_deref(), expected, "{target} {headers:?}");
        }
    }

    #[test]
    fn a_client_cannot_forge_or_remove_its_origin() {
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
        let client = Client {
            ip: [192, 0, 2, 1].into(),
            is_tls: true,
            port: 443,
        };
        forward(&mut head, &Authority::from_static("a.test"), client, false).unwrap();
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
