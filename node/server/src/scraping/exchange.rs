//! Sends one request of a scrape to a pod, with the TLS settings of the ServiceMonitor or
//! PodMonitor that selects the pod. The caller sets the deadline.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use caravel_http::probe::{self, ClientError, Protocol};
use caravel_http::{Roots, TlsError};
use caravel_scrape::wire::Tls;
use http::response::Parts;
use http::{Request, Response};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use rustls::pki_types::{InvalidDnsNameError, ServerName};
use tokio_rustls::TlsConnector;

#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("tlsConfig: {0}")]
    Settings(#[from] TlsError),
    #[error("tlsConfig.serverName: {0}")]
    ServerName(#[from] InvalidDnsNameError),
    #[error("more than {} MiB", .0 >> 20)]
    TooLarge(usize),
    #[error(transparent)]
    Body(caravel_supervisor::BoxError),
}

pub(super) struct Peer<'a> {
    pub address: SocketAddr,
    pub https: bool,
    pub tls: Option<&'a Tls>,
}

/// Returns the response's head and body. The body is read only if the status is a success, and
/// must not exceed `max_bytes`.
pub(super) async fn send(
    peer: &Peer<'_>,
    request: Request<Full<Bytes>>,
    max_bytes: usize,
) -> Result<(Parts, Bytes), ExchangeError> {
    let read = |response| read_response(response, max_bytes);
    let name = match peer.tls.filter(|tls| !tls.server_name.is_empty()) {
        Some(tls) => ServerName::try_from(tls.server_name.clone())?,
        None => ServerName::from(peer.address.ip()),
    };
    let stream = probe::dial(&peer.address.to_string()).await?;
    // If the server's certificate is not verified and there is no client certificate, use the TLS
    // configuration of HTTP probes, which supports more cipher suites.
    let needs_config = |tls: &&Tls| peer.https && (!tls.skip_verify || !tls.identity.is_empty());
    let Some(tls) = peer.tls.filter(needs_config) else {
        let name = peer.https.then_some(name);
        return probe::exchange(stream, name, Protocol::Http1, request, read).await;
    };
    let settings = caravel_http::Tls {
        roots: if tls.ca.is_empty() {
            Roots::System
        } else {
            Roots::Only(tls.ca.clone())
        },
        identity: Some(tls.identity.clone()).filter(|pem| !pem.is_empty()),
        skip_verify: tls.skip_verify,
    };
    let config = caravel_host::blocking(|| settings.config())?;
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream);
    let stream = stream.await.map_err(ClientError::Tls)?;
    // The stream is already encrypted, so `exchange` gets no server name and adds no TLS.
    probe::exchange(stream, None, Protocol::Http1, request, read).await
}

async fn read_response(
    response: Response<Incoming>,
    max_bytes: usize,
) -> Result<(Parts, Bytes), ExchangeError> {
    let (head, body) = response.into_parts();
    if !head.status.is_success() {
        return Ok((head, Bytes::new()));
    }
    match Limited::new(body, max_bytes).collect().await {
        Ok(body) => Ok((head, body.to_bytes())),
        Err(error) if error.is::<LengthLimitError>() => Err(ExchangeError::TooLarge(max_bytes)),
        Err(error) => Err(ExchangeError::Body(error)),
    }
}
