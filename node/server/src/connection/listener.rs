//! The accept loop of the kubelet API. The loop owns a task for each connection, so all connections
//! close when the loop is dropped.
//!
//! Each connection holds a [`Slot`], its place in a pool that limits the number of connections. The
//! pool can close a connection to make room for another client.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use caravel_node_state::socket::listen;
use http_body_util::BodyExt;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::pool::{Connections, Slot};
use super::tls::{self, Certificates, TlsError};
use crate::auth::identity::Caller;
use crate::routes::handle;
use crate::state::State;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ListenError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("listen on {address} for the node's API")]
    Bind {
        address: SocketAddr,
        source: io::Error,
    },
}

/// Listens and serves connections. Returns only if it cannot start.
pub(crate) async fn run(
    address: SocketAddr,
    certificates: Certificates,
    state: Arc<State>,
) -> Result<(), ListenError> {
    let acceptor = tls::acceptor(&certificates)?;
    let listener = listen(address).map_err(|source| ListenError::Bind { address, source })?;
    match accept(listener, acceptor, state).await {}
}

pub(super) async fn accept(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    state: Arc<State>,
) -> Infallible {
    let pool = Connections::new();
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next(), if !connections.is_empty() => {}
            result = listener.accept() => match result {
                Ok((stream, source)) => {
                    let Ok(slot) = pool.admit(source.ip()) else { continue };
                    let (acceptor, state) = (acceptor.clone(), state.clone());
                    let disconnect = slot.disconnect.clone();
                    let serving = serve(stream, acceptor, state, Arc::new(slot));
                    connections.spawn(disconnect.run_until_cancelled_owned(serving));
                }
                Err(error) => {
                    // The process is probably out of file descriptors, so retrying at once would spin.
                    tracing::warn!(%error, "accepting a connection to the node's API");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

async fn serve(stream: TcpStream, acceptor: TlsAcceptor, state: Arc<State>, slot: Arc<Slot>) {
    let _ = stream.set_nodelay(true);
    let tls = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => return tracing::debug!(%error, "TLS handshake"),
        Err(_) => return,
    };
    let (_, session) = tls.get_ref();
    let caller = session
        .peer_certificates()
        .and_then(|chain| chain.first())
        .and_then(|leaf| Caller::of_certificate(leaf));
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let request = request.map(BodyExt::boxed);
        let (state, slot, caller) = (state.clone(), slot.clone(), caller.clone());
        async move { Ok::<_, Infallible>(handle(&state, &slot, caller, request).await) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(tls), service)
        .with_upgrades();
    if let Err(error) = connection.await {
        tracing::debug!(%error, "connection to the node's API");
    }
}
