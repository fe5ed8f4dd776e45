//! Sends HTTPS requests to an OIDC provider. The provider's certificate is verified against the
//! configured CA, and each request has a timeout and a limit on the response's size.

use super::config::Issuer;
use crate::connection::body::full;
use crate::outbound::Outbound;
use crate::outbound::backend::{Backend, Location};
use crate::outbound::tls::Tls;
use bytes::Bytes;
use caravel_api::field::abbreviated;
use http::{Method, Response, header, request};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use std::time::Duration;
use url::{Position, Url};

const DEADLINE: Duration = Duration::from_secs(10);
const MAX_RESPONSE: usize = 1 << 20;
const MAX_REDIRECTS: usize = 3;

pub(crate) fn parse(url: &str) -> Result<Url, String> {
    let parsed = Url::parse(url).ok().filter(|url| url.scheme() == "https");
    parsed.ok_or_else(|| format!("{:?} is not an https URL", abbreviated(url)))
}

/// Sends a GET, follows redirects, and returns the body of a successful response.
pub(crate) async fn get(outbound: &Outbound, issuer: &Issuer, url: &str) -> Result<Bytes, String> {
    let mut url = parse(url)?;
    for _ in 0..=MAX_REDIRECTS {
        let response = send(
            outbound,
            issuer,
            &url,
            request::Builder::new(),
            Bytes::new(),
        )
        .await?;
        let (status, location) = (response.status(), response.headers().get(header::LOCATION));
        match location.and_then(|to| url.join(to.to_str().ok()?).ok()) {
            Some(next) if status.is_redirection() => url = parse(next.as_str())?,
            _ if status.is_success() => return Ok(response.into_body()),
            _ => return Err(format!("GET {url}: {status}")),
        }
    }
    Err(format!("GET {url}: too many redirects"))
}

/// Sends one request. Redirects are not followed.
pub(crate) async fn send(
    outbound: &Outbound,
    issuer: &Issuer,
    url: &Url,
    request: request::Builder,
    body: Bytes,
) -> Result<Response<Bytes>, String> {
    let (host, ca) = (url.host_str(), &issuer.certificate_authority);
    let host = host.unwrap_or_default();
    let backend = Backend {
        location: Location::Host(format!("{host}:{}", url.port().unwrap_or(443))),
        tls: Tls {
            server_name: host.trim_matches(['[', ']']).to_owned(),
            ca_bundle: (!ca.is_empty()).then(|| ca.clone().into()),
            skip_verify: false,
            // Do not present the API server's front-proxy client certificate.
            front_proxy: false,
        },
    };
    let request = request
        .uri(&url[Position::BeforePath..Position::AfterQuery])
        .header(
            header::HOST,
            &url[Position::BeforeHost..Position::AfterPort],
        )
        .header(header::ACCEPT, "application/json, application/jwk-set+json")
        .header(header::USER_AGENT, "caravel")
        .body(full(body))
        .map_err(|error| format!("{url}: {error}"))?;
    let method = request.method().clone();
    let exchange = Box::pin(async {
        // A GET may be retried if a pooled connection breaks. `replay` is the body for that retry.
        let replay = (method == Method::GET).then(Bytes::new);
        let response = backend.send(outbound, request, replay).await;
        let (head, body) = response.map_err(|(_, why)| why)?.into_parts();
        match Limited::new(body, MAX_RESPONSE).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => {
                Err(format!("the response is larger than {MAX_RESPONSE} bytes"))
            }
            Err(error) => Err(format!("reading the response: {error}")),
        }
    });
    let result = tokio::time::timeout(DEADLINE, exchange).await;
    result
        .unwrap_or_else(|_| Err(format!("no response within {DEADLINE:?}")))
        .map_err(|why| format!("{method} {url}: {why}"))
}
