//! Rewrites a pod's redirects and the links in its HTML pages, so that they point to the pod's
//! `proxy` subresource:
//!
//! ```text
//! /login   becomes   /api/v1/namespaces/a/pods/web/proxy/login
//! ```
//!
//! Upstream: apimachinery/pkg/util/proxy/transport.go.
//!
//! Pages are rewritten as they stream through, so their size does not matter.

mod html;

use crate::connection::body::{Body, BoxError};
use bytes::Bytes;
use flate2::write::GzDecoder;
use http::{HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use std::io::Write as _;
use std::net::SocketAddr;

/// How many bytes are rewritten at a time.
const PIECE_BYTES: usize = 16 * 1024;
/// How many compressed bytes are decoded at a time. It is small, because gzip can expand them a
/// thousandfold.
const GZIP_PIECE_BYTES: usize = 512;

pub(super) struct Links {
    pub pod: SocketAddr,
    /// The `Host` header that the client sent, which the pod received unchanged.
    pub host: Option<String>,
    /// The path of the proxy subresource, without a trailing slash.
    pub root: String,
}

impl Links {
    /// Rewrites the `Location` header of any response, and the body of an HTML page.
    pub(super) fn rewrite(self, response: Response<Body>) -> Response<Body> {
        let (mut parts, body) = response.into_parts();
        // A value that is not text becomes `?`, which matches none of the cases below.
        let text = |name| {
            parts
                .headers
                .get(name)
                .map(|value: &HeaderValue| value.to_str().unwrap_or("?"))
        };
        let location = text(header::LOCATION).and_then(|url| self.behind_proxy(url));
        let is_page = text(header::CONTENT_TYPE)
            .and_then(|kind| kind.split(';').next())
            .is_some_and(|kind| kind.trim() == "text/html");
        let (gzip, is_decodable) = match text(header::CONTENT_ENCODING) {
            Some("gzip") => (Some(GzDecoder::new(Vec::new())), true),
            other => (None, other.is_none()),
        };
        if let Some(location) = location.and_then(|url| HeaderValue::from_str(&url).ok()) {
            parts.headers.insert(header::LOCATION, location);
        }
        let is_range_or_upgrade = matches!(
            parts.status,
            StatusCode::PARTIAL_CONTENT | StatusCode::SWITCHING_PROTOCOLS
        );
        if !is_page || !is_decodable || is_range_or_upgrade {
            return Response::from_parts(parts, body);
        }
        // The rewritten page has another length, and is sent uncompressed.
        parts.headers.remove(header::CONTENT_LENGTH);
        parts.headers.remove(header::CONTENT_ENCODING);
        let page = Page {
            links: self,
            body,
            unread: Bytes::new(),
            gzip,
            scanner: html::Scanner::default(),
        };
        let pieces = futures::stream::try_unfold(Some(page), Page::next);
        Response::from_parts(parts, StreamBody::new(pieces).boxed_unsync())
    }

    /// Whether a URL's host refers to the pod. It may be the pod's address, or the `Host` header
    /// that the client sent. Some web servers, such as nginx, replace that header's port with their
    /// own. So if the client sent `localhost:8001` and the pod's port is 80, all of
    /// `localhost:8001`, `localhost:80` and `localhost` refer to the pod.
    fn is_pod(&self, host: &str) -> bool {
        let pod_port = format!(":{}", self.pod.port());
        let name = host.strip_suffix(&pod_port).unwrap_or(host);
        let is_client_host = |sent: &str| {
            let sent_name = sent
                .rsplit_once(':')
                .map_or(sent, |(before_port, _)| before_port);
            sent == host || sent_name == name
        };
        name == self.pod.ip().to_string() || self.host.as_deref().is_some_and(is_client_host)
    }

    /// Rewrites an absolute path, or a URL of the pod itself, to a path through the proxy. Returns
    /// `None` for any other URL.
    fn behind_proxy(&self, url: &str) -> Option<String> {
        let path = match url.split_once("://") {
            // This is an absolute path. A URL that starts with `//` names a host instead.
            _ if url.starts_with('/') && !url.starts_with("//") => url,
            Some((_, rest)) => {
                let (host, path) = rest.split_at(rest.find('/')?);
                self.is_pod(host).then_some(path)?
            }
            // A relative URL needs no change, and a `//host` URL is left alone.
            None => return None,
        };
        Some(if path.starts_with(&self.root) {
            path.to_owned()
        } else {
            format!("{}{path}", self.root)
        })
    }
}

/// An HTML page that is being rewritten. Its bytes pass from `body` through `unread` and `gzip` to
/// `scanner`, which finds and replaces the URLs.
struct Page {
    links: Links,
    body: Body,
    /// The rest of the body's latest frame.
    unread: Bytes,
    gzip: Option<GzDecoder<Vec<u8>>>,
    scanner: html::Scanner,
}

impl Page {
    /// Rewrites the next piece of the page. As the state of `try_unfold`, `page` is `None` after
    /// the last piece.
    async fn next(page: Option<Self>) -> Result<Option<(Frame<Bytes>, Option<Self>)>, BoxError> {
        let Some(mut page) = page else {
            return Ok(None);
        };
        while page.unread.is_empty() {
            match page.body.frame().await.transpose()? {
                Some(frame) => page.unread = frame.into_data().unwrap_or_default(),
                // The body has ended, so the last piece is the input that the scanner held back.
                None => return Ok(Some((Frame::data(page.scanner.finish().into()), None))),
            }
        }
        let piece = match &mut page.gzip {
            Some(gzip) => {
                gzip.write_all(
                    &page
                        .unread
                        .split_to(GZIP_PIECE_BYTES.min(page.unread.len())),
                )?;
                gzip.flush()?;
                std::mem::take(gzip.get_mut()).into()
            }
            None => page.unread.split_to(PIECE_BYTES.min(page.unread.len())),
        };
        let rewritten = page
            .scanner
            .push(&piece, &|url| page.links.behind_proxy(url));
        Ok(Some((Frame::data(rewritten.into()), Some(page))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::body::full;

    fn links() -> Links {
        Links {
            pod: "10.42.0.2:80".parse().unwrap(),
            host: Some("localhost:8001".to_owned()),
            root: "/root".to_owned(),
        }
    }

    #[test]
    fn redirects_to_the_pod_stay_behind_the_proxy() {
        for (location, expected) in [
            ("/a?to=http://b/", Some("/root/a?to=http://b/")),
            ("/root/a", Some("/root/a")),
            ("http://10.42.0.2:80/a", Some("/root/a")),
            ("http://10.42.0.2/a", Some("/root/a")),
            ("http://localhost:8001/a", Some("/root/a")),
            ("http://localhost/a", Some("/root/a")),
            ("http://localhost:9000/a", None),
            ("https://example.com/a", None),
            ("//example.com/a", None),
            ("a/b", None),
        ] {
            assert_eq!(
                links().behind_proxy(location).as_deref(),
                expected,
                "{location}"
            );
        }
    }

    #[tokio::test]
    async fn only_html_is_rewritten_whether_or_not_it_is_compressed() {
        let page =
            |root: &str| String::from_iter((0..5000).map(|n| format!("<a href='{root}/{n}'>")));
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(page("").as_bytes()).unwrap();
        for (kind, encoding, body, expected) in [
            (
                "text/html; charset=utf-8",
                None,
                page("").into_bytes(),
                page("/root"),
            ),
            (
                "text/html",
                Some("gzip"),
                gzip.finish().unwrap(),
                page("/root"),
            ),
            ("text/plain", None, page("").into_bytes(), page("")),
        ] {
            let mut response = Response::builder().header(header::CONTENT_TYPE, kind);
            if let Some(encoding) = encoding {
                response = response.header(header::CONTENT_ENCODING, encoding);
            }
            let body = links()
                .rewrite(response.body(full(body)).unwrap())
                .into_body();
            assert!(
                body.collect().await.unwrap().to_bytes() == expected,
                "{kind}"
            );
        }
    }
}
