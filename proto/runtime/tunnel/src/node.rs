//! A node's side of a *tunnel*. A server that cannot reach a node directly connects to the node's
//! API through such a tunnel. The node *offers* the tunnel with an HTTP upgrade request, and serves
//! the tunnel if the server accepts.

use crate::protocol::{Advice, Offer, PATH};
use crate::spawn::Tasks;
use crate::{Io, multiplex};
use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use std::io;
use std::net::SocketAddr;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The server's response to an offer. [`Advice`] says when and where to send the next offers.
pub enum Outcome {
    Accepted(Tunnel, Advice),
    NotNeeded(Advice),
    Refused(StatusCode),
}

/// The node's end of a tunnel. Dropping it closes the tunnel.
pub struct Tunnel {
    closed: CancellationToken,
    _close: DropGuard,
}

impl Tunnel {
    pub(crate) fn serve(io: impl Io, api: SocketAddr) -> Self {
        // Cancelling `tasks.close` stops all the tunnel's tasks. That happens when `serving` ends,
        // or when the `Tunnel` is dropped.
        let tasks = Tasks::default();
        let serving = multiplex::serve(io, api, tasks.clone());
        let close = tasks.close.clone().drop_guard();
        tasks.start(async move {
            let _close = close;
            if let Err(error) = serving.await {
                tracing::debug!(%error, "a tunnel failed");
            }
        });
        Self {
            closed: tasks.close.clone(),
            _close: tasks.close.drop_guard(),
        }
    }

    /// A token that is cancelled when the tunnel closes.
    #[must_use]
    pub fn closed(&self) -> &CancellationToken {
        &self.closed
    }
}

/// Offers a tunnel over `io`, a TLS connection to the server `host` that is authenticated with the
/// node's certificate. The tunnel can reach only `api`, the address of the node's API. The caller
/// must apply a timeout.
///
/// # Errors
/// A failed connection.
pub async fn offer(io: impl Io, host: &str, offer: &Offer, api: SocketAddr) -> io::Result<Outcome> {
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(io));
    let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
    let tasks = Tasks::default();
    let _close = tasks.close.clone().drop_guard();
    tasks.start(connection.with_upgrades());
    let mut request = Request::get(PATH)
        .header(header::HOST, host)
        .header(
            header::USER_AGENT,
            concat!("caravel/", env!("CARGO_PKG_VERSION")),
        )
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;
    request.headers_mut().extend(offer.headers());
    let response = sender.send_request(request).await;
    let response = response.map_err(io::Error::other)?;
    let advice = Advice::parse(response.headers());
    Ok(match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => {
            let io = hyper::upgrade::on(response).await;
            let io = TokioIo::new(io.map_err(io::Error::other)?);
            Outcome::Accepted(Tunnel::serve(io, api), advice)
        }
        StatusCode::NO_CONTENT => Outcome::NotNeeded(advice),
        status => Outcome::Refused(status),
    })
}
