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
use crate::source::state::State;

pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a ClientHello. A real one has about 2 KiB, with post-quantum key shares.
const MAX_HELLO: usize = 16 << 10;
/// The memory charged for a tunnel's buffers in both directions.
const TUNNEL_COST: usize = 32 << 10;

enum Handling {
    /// The proxy terminates TLS, and serves HTTP requests.
    Https(Arc<ServerConfig>, Handshake),
    /// The proxy terminates TLS, and relays the decrypted bytes to a backend.
    Terminate(Arc<ServerConfig>, Tunnel),
    /// The proxy relays the encrypted bytes, beginning with the ClientHello.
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
/// tunnel closes, and returns `None`. `ingress_tls` is the TLS configuration for the hosts of
/// Ingresses.
pub(super) async fn accept(
    mut client: Socket,
    connection: &Connection,
    ingress_tls: &Arc<ServerConfig>,
) -> Option<(Box<dyn Io>, Handshake)> {
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let Ok(Some((hello, bytes))) = timeout_at(deadline, read_hello(&mut client)).await else {
        return None;
    };
    let hello = match hello {
        Ok(hello) => hello,
        Err(mut alert) => {
            // With passthrough, the backend may accept a ClientHello that rustls refuses, such as
            // one for TLS 1.0.
            let host = client_hello::server_name(&bytes);
            let handling = host.and_then(|host| choose(connection, &host, ingress_tls));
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
    // This closure completes the TLS handshake, and returns the decrypted stream.
    let terminate = |client, config| async move {
        let stream = timeout_at(
            deadline,
            StartHandshake::from_parts(hello, client).into_stream(config),
        )
        .await;
        let Ok(Ok(stream)) = stream else {
            return None;
        };
        Some(Box::new(stream) as Box<dyn Io>)
    };
    match choose(connection, &host, ingress_tls)? {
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
fn choose(
    connection: &Connection,
    host: &str,
    ingress_tls: &Arc<ServerConfig>,
) -> Option<Handling> {
    let (state, certificates) = (connection.state()?, &connection.shared.certificates);
    let Some(frontend) = shared_ports::gateway_frontend(&state, connection.port, host) else {
        return choose_for_ingress(connection, &state, host, ingress_tls);
    };
    // A Gateway serves the host, so the mode of its listener decides. The two closures are lazy,
    // because not every mode has a certificate or a TCP backend.
    let listener = frontend.port.listener(host)?;
    let config = || frontend.server_config(listener, certificates);
    let find_tunnel = || {
        let router = Listener {
            gateways: &state.gateways,
            frontend,
            name: &listener.name,
            port: frontend.port.port,
            certificates,
        };
        let (namespace, destination) = router.tunnel(host)?;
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
        Mode::Terminate => Handling::Terminate(config()?, find_tunnel()?),
        // The client's bytes are already encrypted, so the proxy adds no TLS of its own.
        Mode::Passthrough => Handling::Passthrough(Tunnel {
            tls: None,
            ..find_tunnel()?
        }),
    })
}

fn choose_for_ingress(
    connection: &Connection,
    state: &State,
    host: &str,
    ingress_tls: &Arc<ServerConfig>,
) -> Option<Handling> {
    // The bytes are passed through only if the host has a passthrough rule that admits the client.
    // A tunnel cannot carry an HTTP error, so a refused client is served HTTPS, and gets a 403.
    let rule = state.routes.table.passthrough(host);
    let admitting_rule = rule
        .filter(|rule| rule.refusal.is_none() && rule.backend.options.admits(connection.client.ip));
    let Some(rule) = admitting_rule else {
        return Some(Handling::Https(ingress_tls.clone(), Handshake::Ingress));
    };
    let upstream = state.routes.target(rule.backend)?.upstream.read().clone();
    Some(Handling::Passthrough(Tunnel {
        namespace: rule.backend.ingress.namespace.clone(),
        upstream,
        tls: None,
    }))
}

/// Reads the ClientHello. Returns the ClientHello or the alert that refuses it, together with the
/// bytes that were read.
async fn read_hello(client: &mut Socket) -> Option<(Result<Accepted, AcceptedAlert>, Vec<u8>)> {
    let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::with_capacity(2048));
    while bytes.len() < MAX_HELLO {
        let already_fed = bytes.len();
        let received_bytes = client.read_buf(&mut bytes).await.ok()?;
        if received_bytes == 0 {
            return None;
        }
        let mut unfed = &bytes[already_fed..];
        while !unfed.is_empty() {
            // `read_tls` feeds the acceptor, and advances the slice past the bytes that it took.
            let accepted_bytes = acceptor.read_tls(&mut unfed).ok()?;
            if accepted_bytes == 0 {
                return None;
            }
        }
        match acceptor.accept() {
            // The ClientHello is still incomplete.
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
        // `account` normally tracks a connection's memory by counting the received bytes. A
        // tunnel's buffers have a fixed size, so stop counting (`note_upgraded`), and charge that
        // size.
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
        let (mut pod, pod_account, _open) = opened.inspect_err(log).ok()?;
        // Stop counting the bytes from the pod too. A pod that leaves data unread is normally
        // disconnected after `stall_limit`, so lift that limit.
        pod_account.note_upgraded();
        pod_account.stall_limit.extend_for(Duration::MAX);
        let copy = async {
            pod.write_all(hello).await?;
            tokio::io::copy_bidirectional(&mut client, &mut pod).await
        };
        // The token is cancelled if the pod's connection must close to free memory.
        pod_account
            .close_token
            .run_until_cancelled(copy)
            .await
            .map(drop)
    }
}
