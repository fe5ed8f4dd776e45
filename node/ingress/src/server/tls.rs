//! Handles a connection to a TLS port. The server name (SNI) in the ClientHello decides whether the
//! proxy serves HTTPS, terminates TLS for a TCP backend, or passes the bytes through.
//!
//! If a Gateway does not serve the SNI, the connection is closed without a TLS alert. The handshake
//! is not completed, because that would reveal another host's certificate.

use std::sync::Arc;
use std::time::Duration;

use caravel_gateway::client_hello;
use caravel_gateway::config::Mode;
use rustls::ServerConfig;
use rustls::server::{Accepted, AcceptedAlert, Acceptor};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::server::StartHandshake;

use crate::pool::Target;
use crate::pool::backend_tls::BackendTls;
use crate::routing::route::gateway::Listener;
use crate::routing::shared_ports;
use crate::routing::upstreams::Upstream;
use crate::server::connection::{Connection, Handshake};
use crate::server::socket::{Io, Socket};

pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a ClientHello. A real one has about 2 KiB, with post-quantum key shares.
const MAX_HELLO: usize = 16 << 10;
/// The memory charged for a tunnel's buffers in both directions.
const TUNNEL_COST: usize = 32 << 10;

enum Handling {
    Https(Arc<ServerConfig>, Handshake),
    Terminate(Arc<ServerConfig>, Tunnel),
    Passthrough(Tunnel),
}

/// A TCP connection that is relayed to a backend.
struct Tunnel {
    namespace: String,
    /// The backend's pods.
    upstream: Arc<Upstream>,
    /// The TLS settings, if the proxy itself encrypts the connection to the backend.
    tls: Option<BackendTls>,
}

/// Returns the decrypted stream if the connection carries HTTPS. Otherwise runs a tunnel until the
/// tunnel closes, and returns `None`. `ingresses` is the TLS configuration for the hosts of
/// Ingresses.
pub(super) async fn accept(
    mut client: Socket,
    connection: &Connection,
    ingresses: &Arc<ServerConfig>,
) -> Option<(Box<dyn Io>, Handshake)> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let (hello, bytes) = timeout_at(deadline, read_hello(&mut client)).await.ok()??;
    let hello = match hello {
        Ok(hello) => hello,
        Err(mut alert) => {
            // With passthrough, the backend may accept a ClientHello that rustls refuses, such as
            // one for TLS 1.0.
            let host = client_hello::server_name(&bytes);
            let handling = host.and_then(|host| choose(connection, &host, ingresses));
            if let Some(Handling::Passthrough(tunnel)) = handling {
                tunnel.run(connection, Box::new(client), &bytes).await;
            } else {
                let mut record = Vec::new();
                alert.write_all(&mut record).ok()?;
                _ = client.write_all(&record).await;
            }
            return None;
        }
    };
    let host = hello
        .client_hello()
        .server_name()
        .unwrap_or_default()
        .to_ascii_lowercase();
    let terminate = |client, config| async move {
        let stream = timeout_at(
            deadline,
            StartHandshake::from_parts(hello, client).into_stream(config),
        )
        .await;
        Some(Box::new(stream.ok()?.ok()?) as Box<dyn Io>)
    };
    match choose(connection, &host, ingresses)? {
        Handling::Https(config, handshake) => {
            return Some((terminate(client, config).await?, handshake));
        }
        Handling::Terminate(config, tunnel) => {
            tunnel
                .run(connection, terminate(client, config).await?, &[])
                .await
        }
        Handling::Passthrough(tunnel) => tunnel.run(connection, Box::new(client), &bytes).await,
    };
    None
}

/// Decides how to handle the server name `host`. A `frontend` is one port of a Gateway. If no
/// frontend has this port and host, the Ingresses serve the host.
fn choose(connection: &Connection, host: &str, ingresses: &Arc<ServerConfig>) -> Option<Handling> {
    let (state, certificates) = (connection.state()?, &connection.shared.certificates);
    let Some(frontend) = shared_ports::frontend(&state, connection.port, host) else {
        // A client that a passthrough rule refuses is served HTTPS instead, so that it gets a 403.
        let rule = state.routes.table.passthrough(host);
        let Some(rule) = rule.filter(|rule| {
            rule.refusal.is_none() && rule.backend.options.admits(connection.client.ip)
        }) else {
            return Some(Handling::Https(ingresses.clone(), Handshake::Ingress));
        };
        let upstream = state.routes.target(rule.backend)?.upstream.read().clone();
        return Some(Handling::Passthrough(Tunnel {
            namespace: rule.backend.ingress.namespace.clone(),
            upstream,
            tls: None,
        }));
    };
    let listener = frontend.port.listener(host)?;
    let config = || frontend.server_config(listener, certificates);
    let tunnel = || {
        let listener = Listener {
            gateways: &state.gateways,
            frontend,
            name: &listener.name,
            port: frontend.port.port,
            certificates,
        };
        let (namespace, destination) = listener.tunnel(host)?;
        let upstream = destination.upstream.read().clone();
        Some(Tunnel {
            namespace: namespace.to_owned(),
            upstream,
            tls: destination.tls,
        })
    };
    Some(match listener.mode {
        Mode::Http => return None,
        Mode::Https => Handling::Https(
            config()?,
            Handshake::Gateway(frontend.clone(), listener.name.clone()),
        ),
        Mode::Terminate => Handling::Terminate(config()?, tunnel()?),
        Mode::Passthrough => Handling::Passthrough(Tunnel {
            tls: None,
            ..tunnel()?
        }),
    })
}

/// Reads the ClientHello. Returns the ClientHello or the alert that refuses it, together with the
/// bytes that were read.
async fn read_hello(client: &mut Socket) -> Option<(Result<Accepted, AcceptedAlert>, Vec<u8>)> {
    let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::with_capacity(2048));
    while bytes.len() < MAX_HELLO {
        let before = bytes.len();
        client
            .read_buf(&mut bytes)
            .await
            .ok()
            .filter(|read| *read > 0)?;
        let mut new = &bytes[before..];
        while !new.is_empty() {
            acceptor.read_tls(&mut new).ok().filter(|read| *read > 0)?;
        }
        match acceptor.accept() {
            Ok(None) => {}
            Ok(Some(hello)) => return Some((Ok(hello), bytes)),
            Err((_, alert)) => return Some((Err(alert), bytes)),
        }
    }
    None
}

impl Tunnel {
    /// Copies bytes both ways, starting with `hello`, which was already read from the client. Like
    /// a WebSocket, a tunnel has no timeout.
    async fn run(
        self,
        connection: &Connection,
        mut client: Box<dyn Io>,
        hello: &[u8],
    ) -> Option<()> {
        // An `account` tracks the memory of a connection. A tunnel's buffers have a fixed size, so
        // charge that size, and stop counting the received bytes.
        connection.account.note_upgraded();
        let _charge = connection.account.charge(TUNNEL_COST + hello.len()).ok()?;
        let namespace = &self.namespace;
        let opened = connection
            .worker
            .pool
            .open(&Target::new(
                namespace,
                self.upstream.pods(),
                self.tls.as_ref(),
            ))
            .await;
        let log = |failure: &_| {
            connection.shared.failures.log(format_args!(
                "a TLS backend in {namespace} failed: {failure}"
            ))
        };
        let (mut pod, account, _open) = opened.inspect_err(log).ok()?;
        // Stop counting the bytes from the pod too, and let the pod stop reading for any time.
        account.note_upgraded();
        account.stall_limit.extend_for(Duration::MAX);
        let copy = async {
            pod.write_all(hello).await?;
            tokio::io::copy_bidirectional(&mut client, &mut pod).await
        };
        account
            .close_token
            .run_until_cancelled(copy)
            .await
            .map(drop)
    }
}
