//! Accepts the browser's connections to `caravel ui`. Each connection is served by a task, which
//! exits when the connection closes or the command exits. The [`Relay`] forwards the requests to
//! the cluster.

use super::relay::{Relay, Tunnel};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// A browser opens at most 255 WebSockets. This limit leaves room for ordinary requests as well.
const MAX_CONNECTIONS: usize = 400;

pub(super) async fn serve(listener: TcpListener, relay: Arc<Relay>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= MAX_CONNECTIONS {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => drop(connections.spawn(connection(stream, relay.clone()))),
            Err(error) => {
                tracing::warn!(%error, "accept a connection");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn connection(stream: TcpStream, relay: Arc<Relay>) {
    // Keystrokes in the UI's terminal must not be delayed.
    stream.set_nodelay(true).ok();
    // If a request upgrades the connection to a WebSocket, its tunnel to the API server is stored
    // here, and runs once hyper has handed over the connection.
    let tunnel: Mutex<Option<Tunnel>> = Mutex::default();
    let service = service_fn(|request| async {
        let (response, upgraded) = relay.respond(request).await;
        if let Ok(mut tunnel) = tunnel.lock() {
            *tunnel = upgraded;
        }
        Ok::<_, Infallible>(response)
    });
    let mut builder = http1::Builder::new();
    let served = builder
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = served.with_upgrades().await {
        tracing::debug!(%error, "a browser's connection failed");
    }
    if let Ok(Some(tunnel)) = tunnel.into_inner()
        && let Err(error) = tunnel.run().await
    {
        tracing::debug!(%error, "a WebSocket failed");
    }
}
