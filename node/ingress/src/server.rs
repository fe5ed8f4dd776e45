//! Accepts the Ingress proxy's client connections. It terminates TLS with a certificate that is
//! chosen by SNI, and then serves HTTP/1.1 or HTTP/2. It limits slow clients and clients with many
//! connections.
//!
//! The methods of `Server` call each other in this order:
//!
//! 1. `serve` runs until shutdown, and then waits for the open connections.
//! 2. `serve_ports` runs one `serve_port` for each port that an Ingress or a Gateway needs.
//! 3. `serve_port` opens the listener, and `accept` takes connections from it.
//! 4. `admit` checks the client's limits, and moves the connection to a worker thread. If a load
//!    balancer sends a PROXY protocol header, `admit_proxied` reads that header first.
//! 5. `serve_connection` runs on the worker. It handles TLS, and then serves the requests.

mod certificate;
pub mod connection;
mod http1;
mod http2;
mod http2_upload;
pub mod informational;
mod linger;
mod phase;
mod ports;
mod proxy_protocol;
mod requests;
pub mod socket;
mod stream;
pub mod timeouts;
mod tls;
pub mod wakes;
pub mod worker;

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::limits::shares::{BackendLimits, ClientLimits};
use crate::proxy::headers::Client;
use crate::source::certificates::LoadedCertificates;
use crate::source::state::{Current, State};
use crate::spawn;
use crate::telemetry::busy::OpenRequests;
use connection::{Connection, Shared};
use socket::Socket;
use worker::Worker;

const HTTP: u16 = 80;
const HTTPS: u16 = 443;
/// The grace period for open requests after the ports are closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a port stays open while waiting for a replacement process to open it.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time from `shutdown` until the process exits.
pub const LONGEST_EXIT: Duration = HANDOVER_TIMEOUT.saturating_add(DRAIN_TIMEOUT);

/// The proxy's configuration.
pub struct Config {
    /// This node's name, for Events.
    pub node: String,
    pub client: kube::Client,
    /// The node daemon's socket for Services and EndpointSlices.
    pub feed_socket: std::path::PathBuf,
    /// `0.0.0.0`, or `::` for both families.
    pub listen: IpAddr,
    /// The number of threads that serve connections.
    pub workers: usize,
    /// The cluster's domain and pod ranges.
    pub network: crate::guards::egress::Network,
    /// The directory for the proxy's sockets, and for the lock files by which an old and a new
    /// proxy detect each other.
    pub run_dir: std::path::PathBuf,
}

pub(crate) struct Server {
    /// The state that all connections share. `shared.current` is a watch channel with the latest
    /// routing `State`.
    pub shared: Arc<Shared>,
    /// The limits on connections and memory, which are shared fairly among client addresses.
    clients: ClientLimits,
    /// Tracks the clients' connections. The tracker is closed from the start, so that its `wait`
    /// completes whenever no connection is open.
    open: TaskTracker,
    /// The TLS configuration of Ingresses.
    tls: Arc<rustls::ServerConfig>,
    workers: Vec<Arc<Worker>>,
    /// The open requests of each worker.
    pub open_requests: Vec<OpenRequests>,
}

#[derive(Default)]
struct Stop {
    token: CancellationToken,
    /// Whether a new proxy process replaces this one. The ports then stay open until the new
    /// process listens on them too.
    has_successor: AtomicBool,
}

impl Server {
    /// The request counters of all Service ports, which are reported for autoscaling.
    pub fn loads(&self) -> Arc<crate::telemetry::load::Loads> {
        self.shared.hold_queue.loads.clone()
    }

    /// Creates a server with one worker for each of `runtimes`.
    pub fn new(
        current: Current,
        certificates: LoadedCertificates,
        runtimes: Vec<Handle>,
        backends: &BackendLimits,
    ) -> anyhow::Result<Self> {
        let open = TaskTracker::new();
        open.close();
        let start = |runtime| {
            let requests = OpenRequests::default();
            (
                Worker::start(runtime, backends.clone(), requests.clone()),
                requests,
            )
        };
        let (workers, open_requests) = runtimes.into_iter().map(start).unzip();
        Ok(Self {
            tls: certificate::server_config(&current, &certificates)?,
            shared: Shared::new(current, certificates).into(),
            clients: ClientLimits::default(),
            open,
            workers,
            open_requests,
        })
    }

    /// Keeps the ports open while they are needed. Returns after `shutdown`, or once no port is
    /// needed and no connection is left. `shutdown` yields whether a new proxy process replaces
    /// this one.
    pub async fn serve(self: &Arc<Self>, config: &Config, shutdown: impl Future<Output = bool>) {
        // Gives the responder for ACME challenges its API client.
        self.shared.challenges.connect(&config.client);
        let stop = Stop::default();
        let end = async {
            tokio::select! {
                replaced = shutdown => stop.has_successor.store(replaced, Ordering::Relaxed),
                () = self.until_unused() => tracing::info!("no Ingress or Gateway is left to serve"),
            }
            stop.token.cancel();
        };
        tokio::join!(end, self.serve_ports(config, &stop));
        self.shared.drain();
        _ = timeout(DRAIN_TIMEOUT, self.open.wait()).await;
    }

    /// Keeps ports 80 and 443 and the Gateways' node ports open. Returns after `stop`, once all are
    /// closed.
    async fn serve_ports(self: &Arc<Self>, config: &Config, stop: &Stop) {
        let mut states = self.shared.current.subscribe();
        // `serving` has one future for each of `served_ports`, which yields its port's number when
        // the port is closed.
        let mut serving = FuturesUnordered::new();
        let mut served_ports = HashSet::new();
        while !stop.token.is_cancelled() {
            if let Some(state) = &*states.borrow_and_update() {
                for &number in [HTTP, HTTPS].iter().chain(state.gateways.ports.keys()) {
                    if state.serves(number) && !served_ports.contains(&number) {
                        served_ports.insert(number);
                        serving.push(Box::pin(async move {
                            self.serve_port(number, config, stop).await;
                            number
                        }));
                    }
                }
            }
            tokio::select! {
                () = stop.token.cancelled() => {}
                _ = states.changed() => {}
                Some(number) = serving.next() => {
                    served_ports.remove(&number);
                }
            }
        }
        // Wait until every port is closed.
        while serving.next().await.is_some() {}
    }

    /// Serves a port until no Ingress or Gateway needs it, or until `stop`.
    async fn serve_port(self: &Arc<Self>, number: u16, config: &Config, stop: &Stop) {
        let unneeded_or_stopped = || {
            stop.token
                .run_until_cancelled(self.until(|state| !state.serves(number)))
        };
        // `ports::open` retries for as long as another program occupies the port.
        let port = tokio::select! {
            port = ports::open(number, config) => port,
            _ = unneeded_or_stopped() => return,
        };
        let close = async {
            unneeded_or_stopped().await;
            if stop.has_successor.load(Ordering::Relaxed) {
                _ = timeout(HANDOVER_TIMEOUT, port.handed_over()).await;
            }
        };
        self.accept(&port.listener, number, close).await;
    }

    /// Waits until the routing state satisfies `holds`.
    async fn until(&self, holds: impl Fn(&State) -> bool) {
        let mut states = self.shared.current.subscribe();
        _ = states
            .wait_for(|state| state.as_deref().is_some_and(&holds))
            .await;
    }

    /// Completes once the proxy is not needed and has no connections. If an Ingress is created
    /// while connections remain, the proxy keeps running.
    async fn until_unused(&self) {
        loop {
            self.until(|state| !state.is_needed()).await;
            tokio::select! {
                _ = self.open.wait() => return,
                () = self.until(State::is_needed) => {}
            }
        }
    }

    /// Accepts connections until `close` completes. A `port` other than 80 and 443 is a Gateway's
    /// node port.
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
                // The process may be out of file descriptors, for example, so pause before trying
                // again.
                sleep(Duration::from_millis(50)).await;
                continue;
            };
            let client = Client {
                ip: peer.ip().to_canonical(),
                is_tls: false,
                is_forwarded: false,
                port,
            };
            if self.sends_proxy_header(client.ip) {
                self.admit_proxied(stream, client);
            } else {
                self.admit(stream, client, port);
            }
        }
    }

    fn sends_proxy_header(&self, peer: IpAddr) -> bool {
        let state = self.shared.current.borrow();
        state
            .as_deref()
            .is_some_and(|state| state.settings.proxy_protocol.contains(peer))
    }

    /// Reads the PROXY protocol header, and then admits the connection. Until the client's address
    /// is known, the connection counts against the limits of the load balancer's address.
    fn admit_proxied(self: &Arc<Self>, mut stream: TcpStream, peer: Client) {
        let Ok(account) = self.clients.admit(peer.ip) else {
            return;
        };
        let server = self.clone();
        let counted_as_open = self.open.token();
        spawn::serving(account, async move {
            match timeout(tls::HANDSHAKE_TIMEOUT, proxy_protocol::read(&mut stream)).await {
                Ok(Ok(announced)) => {
                    let (ip, port) = announced.unwrap_or((peer.ip, peer.port));
                    // The load balancer may have terminated TLS.
                    let is_tls = port == HTTPS;
                    server.admit(
                        stream,
                        Client {
                            ip,
                            is_tls,
                            port,
                            ..peer
                        },
                        peer.port,
                    );
                }
                // Log only protocol errors: a TCP health check closes without sending anything.
                Ok(Err(error)) if error.kind() == std::io::ErrorKind::Other => {
                    let message = format_args!("closed a connection from {}: {error}", peer.ip);
                    server.shared.failures.log(message);
                }
                _ => {}
            }
            drop(counted_as_open);
        });
    }

    /// Hands the connection to the least loaded worker. `port` is the local port that accepted it,
    /// and `client.port` is the port to which the client connected, possibly on a load balancer.
    ///
    /// A connection that exceeds the limits is closed at once, because no error can be sent before
    /// the TLS handshake. Returns `None` if the connection was closed.
    fn admit(self: &Arc<Self>, stream: TcpStream, client: Client, port: u16) -> Option<()> {
        // The account tracks the connection's memory, and can close the connection to free memory.
        let account = self.clients.admit(client.ip).ok()?;
        let worker = Worker::least_loaded(&self.workers)?;
        let connection = Connection::new(
            client,
            port,
            self.shared.clone(),
            worker.clone(),
            account.clone(),
            self.open.token(),
        );
        // The worker's runtime polls the socket from now on.
        let _runtime = worker.runtime.enter();
        let stream = TcpStream::from_std(stream.into_std().ok()?).ok()?;
        spawn::serving(account, self.clone().serve_connection(stream, connection));
        Some(())
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        mut connection: Connection,
    ) -> Option<()> {
        let socket = Socket::new(stream, connection.account.clone());
        let is_tls = match connection.state()?.gateways.ports.get(&connection.port) {
            // The port belongs to a Gateway, whose listeners decide whether it uses TLS.
            Some(frontend) => frontend.port.is_tls(),
            None => connection.port == HTTPS,
        };
        if !is_tls {
            return requests::serve(Box::new(socket), connection.into()).await;
        }
        let (stream, handshake) = Box::pin(tls::accept(socket, &connection, &self.tls)).await?;
        connection.client.is_tls = true;
        connection.handshake = Some(handshake);
        requests::serve(stream, connection.into()).await
    }
}

#[cfg(test)]
mod tests;
