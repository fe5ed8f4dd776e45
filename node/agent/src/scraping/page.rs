//! One page of metrics over HTTP: so many seconds, so many bytes, and no way to another host.

use std::time::Duration;

use bytes::Bytes;
use caravel_http::Stream;
use caravel_scrape::{Scheme, Target, exposition};
use http::{Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use rustls::pki_types::ServerName;

use crate::probes::client::{self, Protocol};

/// From the first packet to the last byte.
const WITHIN: Duration = Duration::from_secs(5);
const MOST_BYTES: usize = 4 * 1024 * 1024;
/// To other paths of the same server.
const REDIRECTS: usize = 3;

pub(super) struct Page {
    pub content_type: Option<String>,
    pub body: Bytes,
    /// The connection told where it ends.
    pub whole: bool,
}

/// What one request came to.
enum Reply {
    Page(Page),
    To(String),
}

pub(super) async fn read(target: &Target) -> Result<Page, String> {
    let exchange = async {
        let mut path = target.path.clone();
        for _ in 0..=REDIRECTS {
            match get(target, &path).await? {
                Reply::Page(page) => return Ok(page),
                Reply::To(next) => path = next,
            }
        }
        Err(format!("more than {REDIRECTS} redirects"))
    };
    tokio::time::timeout(WITHIN, exchange)
        .await
        .unwrap_or_else(|_| Err(format!("no whole answer within {} s", WITHIN.as_secs())))
}

async fn get(target: &Target, path: &str) -> Result<Reply, String> {
    ask(client::dial(&target.authority()).await?, target, path).await
}

async fn ask(stream: impl Stream + 'static, target: &Target, path: &str) -> Result<Reply, String> {
    let request = Request::get(path)
        .header(header::HOST, target.authority())
        .header(header::ACCEPT, exposition::ACCEPT)
        .header(header::USER_AGENT, "caravel-scrape")
        .header("x-prometheus-scrape-timeout-seconds", WITHIN.as_secs())
        .body(Full::default())
        .map_err(|error| error.to_string())?;
    let server_name = match target.scheme {
        Scheme::Http => None,
        Scheme::Https => Some(ServerName::from(target.ip)),
    };
    let read = |response| answer(response, target, path);
    client::exchange(stream, server_name, Protocol::Http1, request, read).await
}

async fn answer(
    response: Response<Incoming>,
    target: &Target,
    path: &str,
) -> Result<Reply, String> {
    let text = |name| {
        let value = response.headers().get(name)?;
        Some(value.to_str().ok()?.to_owned())
    };
    let status = response.status();
    if let Some(location) = text(header::LOCATION).filter(|_| status.is_redirection()) {
        return redirect(target, path, &location).map(Reply::To);
    }
    if status != StatusCode::OK {
        return Err(format!("server returned HTTP status {status}"));
    }
    if let Some(encoding) = text(header::CONTENT_ENCODING).filter(|one| one != "identity") {
        return Err(format!(
            "the answer is packed by {encoding}, which was not asked for"
        ));
    }
    let content_type = text(header::CONTENT_TYPE);
    let ends = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING];
    let whole = ends
        .iter()
        .any(|name| response.headers().contains_key(name));
    let body = Limited::new(response.into_body(), MOST_BYTES)
        .collect()
        .await;
    let body = body.map_err(|error| {
        if error.is::<LengthLimitError>() {
            format!("more than {} MiB", MOST_BYTES >> 20)
        } else {
            error.to_string()
        }
    })?;
    Ok(Reply::Page(Page {
        content_type,
        body: body.to_bytes(),
        whole,
    }))
}

/// The path that a redirect leads to. One to another server is refused: pods do not choose whom their node asks.
fn redirect(target: &Target, from: &str, location: &str) -> Result<String, String> {
    let refused = || format!("a redirect to {location:?} is not followed");
    let uri: Uri = location.parse().map_err(|_| refused())?;
    let same = uri.authority().is_none_or(|other| {
        let scheme = match target.scheme {
            Scheme::Http => "http",
            Scheme::Https => "https",
        };
        other.as_str() == target.authority() && uri.scheme_str() == Some(scheme)
    });
    // Two slashes begin the name of a host.
    if !same || location.starts_with("//") {
        return Err(refused());
    }
    let path = uri.path_and_query().ok_or_else(refused)?.as_str();
    if path.starts_with('/') {
        return Ok(path.to_owned());
    }
    let directory = from.split('?').next().unwrap_or_default();
    let directory = &directory[..=directory.rfind('/').unwrap_or(0)];
    Ok(format!("{directory}{path}"))
}

#[cfg(test)]
mod tests;
