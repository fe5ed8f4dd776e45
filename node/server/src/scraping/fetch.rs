//! Fetches a metrics endpoint over HTTP, with limits on time and size. It never follows a redirect
//! to another IP address, so a pod cannot make its node send requests or credentials elsewhere.
//!
//! [`Monitored`] has the settings of the ServiceMonitor or PodMonitor that selects the endpoint.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use caravel_scrape::page::{MAX_BODY_BYTES, Response};
use caravel_scrape::wire::Monitored;
use caravel_scrape::{DEFAULT_TIMEOUT, MAX_TIMEOUT, Scheme, Target, exposition};
use http::{Request, StatusCode, header};
use http_body_util::Full;
use url::{Host, Position, Url};

use super::exchange::{self, ExchangeError, Peer};
use super::oauth2::{TokenCache, TokenError};

/// The limit on the requests of one scrape, including redirects, as in Go's client.
const MAX_REQUESTS: usize = 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error("cannot get an OAuth 2.0 token: {0}")]
    Token(#[from] TokenError),
    #[error("no complete response within {0:?}")]
    Timeout(Duration),
    #[error("stopped after {MAX_REQUESTS} redirects")]
    TooManyRedirects,
    #[error("a redirect to {0:?} is not followed")]
    Redirect(String),
    #[error("server returned HTTP status {0}")]
    Status(StatusCode),
}

pub(super) async fn fetch(
    target: &Target,
    monitored: &Monitored,
    token_cache: &TokenCache,
) -> Result<Response, FetchError> {
    let timeout = match monitored.timeout_ms {
        0 => DEFAULT_TIMEOUT,
        ms => Duration::from_millis(ms.into()).min(MAX_TIMEOUT),
    };
    let fetching = Box::pin(follow_redirects(
        target.clone(),
        monitored,
        token_cache,
        timeout,
    ));
    match tokio::time::timeout(timeout, fetching).await {
        Ok(result) => result,
        Err(_) => Err(FetchError::Timeout(timeout)),
    }
}

async fn follow_redirects(
    mut target: Target,
    monitored: &Monitored,
    token_cache: &TokenCache,
    timeout: Duration,
) -> Result<Response, FetchError> {
    let credentials = monitored.credentials.clone().unwrap_or_default();
    let authorization = match &credentials.token_request {
        Some(request) => token_cache.authorization(request).await?.into_bytes(),
        None => credentials.authorization.clone(),
    };
    for _ in 0..MAX_REQUESTS {
        let mut request = Request::get(&target.path)
            .header(header::HOST, target.authority())
            .header(header::ACCEPT, exposition::ACCEPT)
            .header(header::ACCEPT_ENCODING, "gzip")
            .header(header::USER_AGENT, "caravel-scrape")
            .header(
                "x-prometheus-scrape-timeout-seconds",
                timeout.as_secs_f64().to_string(),
            );
        if !authorization.is_empty() {
            request = request.header(header::AUTHORIZATION, &authorization[..]);
        }
        let peer = Peer {
            address: SocketAddr::new(target.ip, target.port),
            https: target.scheme == Scheme::Https,
            tls: credentials.tls.as_ref(),
        };
        let request = request.body(Full::default())?;
        let (head, body) = Box::pin(exchange::send(&peer, request, MAX_BODY_BYTES)).await?;
        let text = |name| Some(head.headers.get(name)?.to_str().ok()?.to_owned());
        match (head.status.as_u16(), text(header::LOCATION)) {
            (301..=303 | 307 | 308, Some(location)) if !monitored.refuses_redirects => {
                target = redirect(&target, &location).ok_or(FetchError::Redirect(location))?;
            }
            (200, _) => {
                // Without one of these headers, a truncated body would go unnoticed, so the body is
                // not known to be complete.
                let framing_headers = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING];
                return Ok(Response {
                    content_type: text(header::CONTENT_TYPE),
                    body,
                    is_gzip: text(header::CONTENT_ENCODING)
                        .is_some_and(|encoding| encoding.eq_ignore_ascii_case("gzip")),
                    is_complete: framing_headers
                        .iter()
                        .any(|name| head.headers.contains_key(name)),
                });
            }
            _ => {
                if head.status == StatusCode::UNAUTHORIZED {
                    token_cache.forget();
                }
                return Err(FetchError::Status(head.status));
            }
        }
    }
    Err(FetchError::TooManyRedirects)
}

/// Resolves a redirect. Returns `None` unless the new location has the pod's IP address.
fn redirect(from: &Target, location: &str) -> Option<Target> {
    let url = Url::parse(&from.url()).ok()?.join(location).ok()?;
    let ip = match url.host()? {
        Host::Ipv4(ip) => IpAddr::from(ip),
        Host::Ipv6(ip) => IpAddr::from(ip),
        Host::Domain(_) => return None,
    };
    let scheme = match url.scheme() {
        "http" => Scheme::Http,
        "https" => Scheme::Https,
        _ => return None,
    };
    let target = Target {
        scheme,
        ip,
        port: url.port_or_known_default()?,
        path: url[Position::BeforePath..Position::AfterQuery].to_owned(),
    };
    (ip == from.ip).then_some(target)
}

#[cfg(test)]
mod tests;
