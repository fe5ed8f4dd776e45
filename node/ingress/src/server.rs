//! Client connections: TLS by SNI, HTTP/1.1 or HTTP/2, and the limits on clients that are slow or many.

mod gateways;
mod ports;
mod proxy_protocol;
mod requests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::certificates::Loaded;
use crate::connection::{Connection, Shared};
use crate::headers::Client;
use crate::shares::{Clients, MAX_BUFFER, MAX_STREAMS, STREAM_WINDOW};
use crate::socket::Socket;
use crate::spawn;
use crate::state::{Current, State};

const HTTP: u16 = 80;
const HTTPS: u16 = 443;
/// Common name of the self-signed certificate for hosts without a Secret.
const DEFAULT_SUBJECT: &str = "Caravel Ingress default certificate";
const HANDSHAKE: Duration = Duration::from_secs(10);
const POOL_LIFETIME: Duration = Duration::from_secs(30);
/// For open requests, once the ports are closed.
const DRAIN: Duration = Duration::from_secs(30);
/// For a successor to open a port.
const HANDOVER: Duration = Duration::from_secs(30);
/// From `shutdown` until the process exits.
pub const LONGEST_EXIT: Duration = HANDOVER.saturating_add(DRAIN);

/// Whom the proxy runs as.
pub struct Config {
    /// For events about this node.
    pub node: String,
    pub client: kube::Client,
    /// `0.0.0.0`, or `::` for both families.
    pub listen: std::net::IpAddr,
    pub network: crate::guards::egress::Network,
    /// For the lock files by which two proxies know of each other.
    pub run_dir: std::path::PathBuf,
}

pub(crate) struct Server {
    current: Current,
    pub shared: Arc<Shared>,
    clients: Clients,
    /// Of the clients' connections. It is closed from the start, so that it can be waited for whenever none is open.
    open: TaskTracker,
    /// Cancelled once the ports are closed for good.
    draining: CancellationToken,
    tls: TlsAcceptor,
    http: auto::Builder<TokioExecutor>,
}

#[derive(Default)]
struct Stop {
    token: CancellationToken,
    /// Whether the ports stay open until another proxy has them too.
    has_successor: AtomicBool,
}

struct Resolver {
    current: Current,
    certificates: Loaded,
    /// Self-signed, for hosts without a usable certificate.
    fallback: Arc<CertifiedKey>,
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Resolver")
    }
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let state = self.current.borrow().clone()?;
        let (table, host) = (&state.routes.table, hello.server_name().unwrap_or_default());
        let secret = table.secret(host).or_else(|| table.default_secret());
        let own = secret.and_then(|name| self.certificates.borrow().as_ref()?.get(name).cloned());
        Some(own.unwrap_or_else(|| self.fallback.clone()))
    }
}

impl Server {
    pub fn open_requests(&self) -> crate::busy::OpenRequests {
        self.shared.pool.requests.clone()
    }

    pub fn loads(&self) -> Arc<crate::load::Loads> {
        self.shared.held.loads.clone()
    }

    pub fn new(current: Current, certificates: Loaded) -> anyhow::Result<Self> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = rcgen::CertificateParams::new(["ingress.invalid".to_owned()])?;
        let subject = &mut params.distinguished_name;
        subject.push(rcgen::DnType::CommonName, DEFAULT_SUBJECT);
        let (chain, key) = (params.self_signed(&key)?.pem(), key.serialize_pem());
        let fallback =
            caravel_ingress_rules::certificate::from_pem(chain.as_bytes(), key.as_bytes());
        let resolver = Resolver {
            current: current.clone(),
            certificates: certificates.clone(),
            fallback: fallback.map_err(anyhow::Error::msg)?.key.into(),
        };
        let mut tls = caravel_tls::server()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(resolver));
        tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let mut http = auto::Builder::new(TokioExecutor::new());
        http.http1()
            .timer(TokioTimer::new())
            .header_read_timeout(requests::KEEP_ALIVE)
            .title_case_headers(true)
            .max_buf_size(MAX_BUFFER);
        (http
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(requests::KEEP_ALIVE))
        .max_concurrent_streams(MAX_STREAMS as u32)
        .initial_stream_window_size(STREAM_WINDOW as u32)
        .max_send_buf_size(MAX_BUFFER)
        .max_header_list_size(MAX_BUFFER as u32);
        let open = TaskTracker::new();
        open.close();
        Ok(Self {
            current,
            shared: Arc::new(Shared {
                certificates,
                ..Shared::default()
            }),
            clients: Clients::default(),
            open,
            draining: CancellationToken::new(),
            tls: Arc::new(tls).into(),
            http,
        })
    }

    /// Keeps the ports open while they are needed. Returns after `shutdown`, or once they are not needed and no connection is left.
    pub async fn serve(self: &Arc<Self>, config: &Config, shutdown: impl Future<Output = bool>) {
        self.shared.challenges.connect(&config.client);
        let stop = Stop::default();
        let end = async {
            tokio::select! {
                replaced = shutdown => stop.has_successor.store(replaced, Ordering::Relaxed),
                () = self.unused() => tracing::info!("no Ingress or Gateway is left to serve"),
            }
            stop.token.cancel();
        };
        let port = async |number| {
            while stop
                .token
                .run_until_cancelled(self.until(|it| it.has_ingresses))
                .await
                .is_some()
            {
                self.port(number, config, &stop, |it| it.has_ingresses)
                    .await;
            }
        };
        let expire = stop.token.run_until_cancelled(async {
            loop {
                sleep(POOL_LIFETIME).await;
                self.shared.pool.clear();
            }
        });
        tokio::join!(
            end,
            port(HTTP),
            port(HTTPS),
            self.gateway_ports(config, &stop),
            expire
        );
        self.draining.cancel();
        _ = timeout(DRAIN, self.open.wait()).await;
    }

    /// Serves a port until it is not wanted any more, or until `stop`.
    async fn port(
        self: &Arc<Self>,
        number: u16,
        config: &Config,
        stop: &Stop,
        is_wanted: impl Fn(&State) -> bool,
    ) {
        let ended = || {
            stop.token
                .run_until_cancelled(self.until(|state| !is_wanted(state)))
        };
        let port = tokio::select! {
            port = ports::open(number, config) => port,
            _ = ended() => return,
        };
        let close = async {
            ended().await;
            if stop.has_successor.load(Ordering::Relaxed) {
                _ = timeout(HANDOVER, port.handed_over()).await;
            }
        };
        self.accept(&port.listener, number, close).await;
    }

    async fn until(&self, holds: impl Fn(&State) -> bool) {
        let mut states = self.current.subscribe();
        _ = states
            .wait_for(|state| state.as_deref().is_some_and(&holds))
            .await;
    }

    /// An Ingress that is created while connections remain opens the ports again.
    async fn unused(&self) {
        loop {
            self.until(|state| !state.is_needed()).await;
            tokio::select! {
                _ = self.open.wait() => return,
                () = self.until(State::is_needed) => {}
            }
        }
    }

    /// A `port` other than those of Ingresses is a Gateway's node port.
    async fn accept(
        self: &Arc<Self>,
        listener: &TcpListener,
        port: u16,
        close: impl Future<Output = ()>,
    ) {
        let mut close = std::pin::pin!(close);
        loop {
            let accepted = tokio::select! {
                () = &mut close => return,
                accepted = listener.accept() => accepted,
            };
            let Ok((stream, peer)) = accepted else {
                // Out of file descriptors, for example.
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            let client = Client {
                ip: peer.ip().to_canonical(),
                is_tls: port == HTTPS,
                port,
            };
            let expects_header = |state: &State| state.settings.proxy_protocol.contains(client.ip);
            if self.current.borrow().as_deref().is_some_and(expects_header) {
                self.admit_proxied(stream, client);
            } else {
                self.admit(stream, client, port);
            }
        }
    }

    /// Until its header is read, the connection counts for the load balancer.
    fn admit_proxied(self: &Arc<Self>, mut stream: TcpStream, peer: Client) {
        let Ok(account) = self.clients.admit(peer.ip) else {
            return;
        };
        let (server, open) = (self.clone(), self.open.token());
        spawn::serving(account, async move {
            match timeout(HANDSHAKE, proxy_protocol::read(&mut stream)).await {
                Ok(Ok(announced)) => {
                    let (ip, port) = announced.unwrap_or((peer.ip, peer.port));
                    // The load balancer may have ended TLS.
                    let is_tls = peer.is_tls || port == HTTPS;
                    server.admit(stream, Client { ip, is_tls, port }, peer.port);
                }
                // A TCP health check closes without a word.
                Ok(Err(error)) if error.kind() == std::io::ErrorKind::Other => {
                    let message = format_args!("closed a connection from {}: {error}", peer.ip);
                    server.shared.failures.log(message);
                }
                _ => {}
            }
            drop(open);
        });
    }

    /// A refused connection is closed at once: before TLS, there is no way to say why.
    fn admit(self: &Arc<Self>, stream: TcpStream, client: Client, port: u16) {
        let Ok(account) = self.clients.admit(client.ip) else {
            return;
        };
        let (shared, open) = (self.shared.clone(), self.open.token());
        let connection = Connection::new(client, shared, account.clone(), open);
        let server = self.clone();
        if matches!(port, HTTP | HTTPS) {
            spawn::serving(account, server.connection(stream, connection.into(), port));
        } else {
            spawn::serving(account, server.gateway_connection(stream, connection, port));
        }
    }

    async fn connection(
        self: Arc<Self>,
        stream: TcpStream,
        connection: Arc<Connection>,
        port: u16,
    ) {
        let stream = Socket::new(stream, connection.account.clone());
        let (http, current, draining) = (&self.http, &self.current, &self.draining);
        if port == HTTP {
            Box::pin(requests::serve(http, stream, connection, current, draining)).await;
        } else if let Ok(Ok(stream)) = timeout(HANDSHAKE, self.tls.accept(stream)).await {
            Box::pin(requests::serve(http, stream, connection, current, draining)).await;
        }
    }
}

#[cfg(test)]
mod tests;
