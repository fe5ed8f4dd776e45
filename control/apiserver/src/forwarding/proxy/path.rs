//! Parses the `[scheme:]name[:port]` in a proxy subresource's path, and redirects a path that lacks
//! the slash after `proxy`.

use crate::connection::body::{Body, empty};
use crate::outbound::kubelet;
use crate::request::context::RequestContext;
use http::{Method, Request, Response, StatusCode, header};

#[derive(Debug, PartialEq)]
pub(super) struct ProxyTarget<'a> {
    pub secure: bool,
    pub name: &'a str,
    /// A port's name or number. If empty, the pod's first port or the Service's only port is used.
    pub port: &'a str,
}

/// Redirects a GET or HEAD of `.../proxy` to `.../proxy/`, and returns `None` for any other
/// request. Without the slash, a browser would resolve the page's relative links outside the
/// proxy's path.
pub(super) fn redirect_to_trailing_slash(
    context: &RequestContext,
    request: &Request<Body>,
) -> Option<Response<Body>> {
    let uri = request.uri();
    let is_get_or_head = matches!(*request.method(), Method::GET | Method::HEAD);
    // `info.rest` is the part of the path after `proxy`.
    if !is_get_or_head
        || !context.info.rest.is_empty()
        || uri.path().ends_with('/')
        || kubelet::wants_upgrade(request.headers())
    {
        return None;
    }
    let query = uri.query().map(|query| format!("?{query}"));
    let response = Response::builder().status(StatusCode::MOVED_PERMANENTLY);
    let location = format!("{}/{}", uri.path(), query.unwrap_or_default());
    response
        .header(header::LOCATION, location)
        .body(empty())
        .ok()
}

/// Parses `[scheme:]name[:port]`. Returns `None` if it is malformed.
pub(super) fn parse_target(text: &str) -> Option<ProxyTarget<'_>> {
    let (secure, name, port) = match text.split(':').collect::<Vec<_>>()[..] {
        [name] => (false, name, ""),
        [name, port] | ["" | "http", name, port] => (false, name, port),
        ["https", name, port] => (true, name, port),
        _ => return None,
    };
    (!name.is_empty()).then_some(ProxyTarget { secure, name, port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_have_a_scheme_and_a_port() {
        for (text, expected) in [
            ("web", Some((false, "web", ""))),
            ("web:80", Some((false, "web", "80"))),
            ("https:web:", Some((true, "web", ""))),
            ("ftp:web:21", None),
            (":80", None),
            ("a:b:c:d", None),
        ] {
            let expected = expected.map(|(secure, name, port)| ProxyTarget { secure, name, port });
            assert_eq!(parse_target(text), expected, "{text}");
        }
    }
}
