//! Fetches a metrics endpoint over HTTP, with limits on time and size. It never follows a redirect to another host.

use std::time::Duration;

use bytes::Bytes;
use caravel_http::Stream;
use caravel_http::probe::{self, ClientError, Protocol};
use caravel_scrape::{Scheme, Target, exposition};
use http::{Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use rustls::pki_types::ServerName;

/// The limit for a whole scrape, from the first packet to the last byte.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_BYTES: usize = 4 * 1024 * 1024;
/// Only redirects to other paths of the same server are followed.
const MAX_REDIRECTS: usize = 3;

#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("no complete response within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("more than {MAX_REDIRECTS} redirects")]
    TooManyRedirects,
    #[error("a redirect to {0:?} is not followed")]
    Redirect(String),
    #[error("server returned HTTP status {0}")]
    Status(StatusCode),
    #[error("the response has the Content-Encoding {0}, which was not requested")]
    Encoding(String),
    #[error("more than {} MiB", MAX_BYTES >> 20)]
    TooLarge,
    #[error(transparent)]
    Body(caravel_supervisor::BoxError),
}

pub(super) struct Fetched {
    pub content_type: Option<String>,
    pub body: Bytes,
    /// Whether the response has a length or is chunked, so that a truncation would have been
    /// noticed.
    pub is_complete: bool,
}

enum Reply {
    Fetched(Fetched),
    Redirect(String),
}

pub(super) async fn fetch(target: &Target) -> Result<Fetched, FetchError> {
    let exchange = async {
        let mut path = target.path.clone();
        for _ in 0..=MAX_REDIRECTS {
            match get(target, &path).await? {
                Reply::Fetched(fetched) => return Ok(fetched),
                Reply::Redirect(next) => path = next,
            }
        }
        Err(FetchError::TooManyRedirects)
    };
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .unwrap_or(Err(FetchError::Timeout))
}

async fn get(target: &Target, path: &str) -> Result<Reply, FetchError> {
    exchange(probe::dial(&target.authority()).await?, target, path).await
}

async fn exchange(
    stream: impl Stream + 'static,
    target: &Target,
    path: &str,
) -> Result<Reply, FetchError> {
    let request = Request::get(path)
        .header(header::HOST, target.authority())
        .header(header::ACCEPT, exposition::ACCEPT)
        .header(header::USER_AGENT, "caravel-scrape")
        .header("x-prometheus-scrape-timeout-seconds", TIMEOUT.as_secs())
        .body(Full::default())?;
    let server_name = match target.scheme {
        Scheme::Http => None,
        Scheme::Https => Some(ServerName::from(target.ip)),
    };
    let read = |response| read_response(response, target, path);
    probe::exchange(stream, server_name, Protocol::Http1, request, read).await
}

async fn read_response(
    response: Response<Incoming>,
    target: &Target,
    path: &str,
) -> Result<Reply, FetchError> {
    let text = |name| {
        let value = response.headers().get(name)?;
        Some(value.to_str().ok()?.to_owned())
    };
    let status = response.status();
    if let Some(location) = text(header::LOCATION).filter(|_| status.is_redirection()) {
        return redirect(target, path, &location).map(Reply::Redirect);
    }
    if status != StatusCode::OK {
        return Err(FetchError::Status(status));
    }
    if let Some(encoding) = text(header::CONTENT_ENCODING).filter(|encoding| encoding != "identity")
    {
        return Err(FetchError::Encoding(encoding));
    }
    let content_type = text(header::CONTENT_TYPE);
    let ends = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING];
    let is_complete = ends
        .iter()
        .any(|name| response.headers().contains_key(name));
    let body = Limited::new(response.into_body(), MAX_BYTES)
        .collect()
        .await;
    let body = body.map_err(|error| {
        if error.is::<LengthLimitError>() {
            FetchError::TooLarge
        } else {
            FetchError::Body(error)
        }
    })?;
    Ok(Reply::Fetched(Fetched {
        content_type,
        body: body.to_bytes(),
        is_complete,
    }))
}

/// Resolves a redirect to a path. A redirect to another server is rejected, so that a pod cannot
/// make its node send requests elsewhere.
fn redirect(target: &Target, from: &str, location: &str) -> Result<String, FetchError> {
    let refused = || FetchError::Redirect(location.to_owned());
    let uri: Uri = location.parse().map_err(|_| refused())?;
    let same = uri.authority().is_none_or(|other| {
        let scheme = match target.scheme {
            Scheme::Http => "http",
            Scheme::Https => "https",
        };
        other.as_str() == target.authority() && uri.scheme_str() == Some(scheme)
    });
    // A location that starts with two slashes names a host.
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
