//! A TCP load balancer that gives all API servers of a cluster one address, like the load balancer
//! in the k3s agent. TLS passes through unchanged.
//!
//! Each server's `/readyz` is probed every second. After two failed probes in a row, the server is
//! *gone*. Its connections are closed as soon as another server is ready, so that their clients
//! reconnect elsewhere.
//!
//! New connections go to a random ready server, and to the Raft leader only if no other is ready.
//! The leader is the busiest server, and this way its death breaks few connections.
//!
//! A restore or reset replaces the cluster, but servers of the old cluster may still be running.
//! The [`Fence`] *admits* only the servers that report this machine's cluster. The others get no
//! connection, even if no admitted server is left.

use crate::connect::{self, Config, Credential};
use crate::fence::{Cluster, Fence};
use crate::keepalive::{self, Source};
use crate::spawn;
use caravel_host::shares::Pool;
use futures::FutureExt as _;
use futures::future::{join_all, select_all};
use socket2::SockRef;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of consecutive failed probes after which a server is gone.
const FAILURE_THRESHOLD: u32 = 2;
/// The most connections on one listener. They are shared fairly among the clients' IP addresses.
/// The node's daemon and the pods have separate listeners.
const MAX_CONNECTIONS: usize = 4096;
/// How long a client waits while no server can be reached, in case one is restarting.
const MAX_CLIENT_WAIT: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_millis(50);
/// How long a server that is shutting down may take to finish its responses.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

/// One API server.
#[derive(Clone)]
struct Backend {
    address: String,
    state: Arc<watch::Sender<State>>,
    /// This machine's address as the server sees it. If it differs from a connection's local
    /// address, there is NAT on the path, and the connection needs more frequent keepalives.
    source: watch::Sender<Source>,
    /// All backends share one fence.
    fence: watch::Sender<Fence>,
}

impl Backend {
    fn is_admitted(&self) -> bool {
        self.fence.borrow().admits(&self.address)
    }

    /// Tells the fence that the server is down, so that it forgets a server that it has refused.
    fn report_down(&self) {
        self.fence
            .send_if_modified(|fence| fence.record_failure(&self.address));
    }

    /// Records the cluster and the source address that a `/readyz` response reports.
    fn record_headers(&self, response: &http::response::Parts) {
        let header = |name: &str| response.headers.get(name)?.to_str().ok();
        let cluster = header(caravel_rpc::CLUSTER).and_then(Cluster::parse);
        // An error such as 429 never has the cluster header, so it says nothing about the server. A
        // success without the header is recorded: it shows that the server runs an earlier release.
        if cluster.is_none() && !response.status.is_success() {
            return;
        }
        self.fence
            .send_if_modified(|fence| fence.record_response(&self.address, cluster));
        let own_address = header(caravel_rpc::SOURCE).and_then(|text| text.parse().ok());
        self.source
            .send_replace(own_address.map_or(Source::NotReported, Source::Address));
    }

    /// Sets the state, and returns whether it has changed.
    fn set_state(&self, new: State) -> bool {
        self.state.send_if_modified(|state| {
            let has_changed = *state != new;
            *state = new;
            has_changed
        })
    }

    async fn until_not_admitted(&self) {
        let mut fence = self.fence.subscribe();
        // `self` holds the sender, so this cannot fail.
        let _ = fence.wait_for(|fence| !fence.admits(&self.address)).await;
    }
}

/// A server's health, in order of preference for new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Ready,
    /// Ready, and the leader.
    Leads,
    /// Not probed yet.
    Unknown,
    /// The server refuses TCP connections. It may be shutting down, and still finishing responses.
    Refuses,
    /// The server has failed its probes, or the fence does not admit it.
    Gone,
}

impl State {
    fn is_ready(self) -> bool {
        matches!(self, State::Ready | State::Leads)
    }
}

type Backends = Arc<watch::Sender<Vec<Backend>>>;

/// Accepts connections until `shutdown`, and returns when the last one has closed. `servers` are
/// URLs, which may change. `ca` is the cluster's CA, as PEM.
pub async fn run(
    listeners: Vec<TcpListener>,
    servers: watch::Receiver<Vec<String>>,
    ca: String,
    shutdown: CancellationToken,
) {
    let (_ca_sender, fixed_ca) = watch::channel(ca);
    let fence = watch::Sender::default();
    run_with_changing_ca(listeners, servers, fixed_ca, fence, shutdown).await;
}

/// As [`run`], but `ca` may change when the CA is rotated. The caller also supplies `fence`, and so
/// can set its initial state and observe its changes.
///
/// Two activities run concurrently, and share the list of backends:
///
/// - [`probe_all`] maintains the list, and runs a [`probe`] that sets each backend's [`State`].
/// - [`accept_and_forward`] runs [`serve`] for each connection, which reads those states.
pub async fn run_with_changing_ca(
    listeners: Vec<TcpListener>,
    servers: watch::Receiver<Vec<String>>,
    ca: watch::Receiver<String>,
    fence: watch::Sender<Fence>,
    shutdown: CancellationToken,
) {
    let backends: Backends = Arc::new(watch::Sender::new(Vec::new()));
    let accepting = listeners
        .into_iter()
        .map(|listener| accept_and_forward(listener, MAX_CONNECTIONS, backends.clone(), &shutdown));
    tokio::select! {
        () = probe_all(servers, ca, fence, backends.clone()) => {}
        _ = join_all(accepting) => {}
    }
}

/// Runs one prober for each listed server.
async fn probe_all(
    mut servers: watch::Receiver<Vec<String>>,
    ca: watch::Receiver<String>,
    fence: watch::Sender<Fence>,
    backends: Backends,
) {
    // The key is the server's URL. Removing an entry drops its `JoinSet`, which stops the prober.
    let mut probers: BTreeMap<String, (Backend, JoinSet<()>)> = BTreeMap::new();
    loop {
        let urls = servers.borrow_and_update().clone();
        probers.retain(|url, _| urls.contains(url));
        let is_listed = |address: &str| probers.values().any(|(known, _)| known.address == address);
        fence.send_modify(|fence| fence.retain(is_listed));
        for url in &urls {
            if probers.contains_key(url) {
                continue;
            }
            let Ok(address) = connect::authority(url) else {
                tracing::warn!(url, "not a server's URL");
                continue;
            };
            let backend = Backend {
                address,
                state: Arc::new(watch::Sender::new(State::Unknown)),
                source: watch::Sender::default(),
                fence: fence.clone(),
            };
            let probing = probe(url.clone(), ca.clone(), backend.clone());
            probers.insert(url.clone(), (backend, spawn::owned(probing)));
        }
        let listed = urls
            .iter()
            .filter_map(|url| probers.get(url))
            .map(|(backend, _)| backend.clone());
        backends.send_replace(listed.collect());
        if servers.changed().await.is_err() {
            // The list can no longer change, but the probers must keep running.
            std::future::pending::<()>().await;
        }
    }
}

/// Runs [`probe_with_ca`], and restarts it whenever the CA changes.
async fn probe(url: String, mut ca: watch::Receiver<String>, backend: Backend) {
    loop {
        let current_ca = ca.borrow_and_update().clone();
        tokio::select! {
            () = probe_with_ca(url.clone(), current_ca, &backend) => return,
            Ok(()) = ca.changed() => {}
        }
    }
}

/// Probes one server repeatedly, and updates its state. Returns only if no client can be built.
async fn probe_with_ca(url: String, ca: String, backend: &Backend) {
    let config = Config {
        servers: vec![url.clone()],
        ca,
        credential: Credential::Anonymous,
        namespace: None,
    };
    let Ok(client) = connect::client(&config, &url) else {
        tracing::warn!(
            url,
            "cannot create a client to check the server's readiness"
        );
        return;
    };
    let mut failed_probes = 0;
    loop {
        let outcome = probe_once(&client, backend).await;
        failed_probes = if outcome.is_ok() {
            0
        } else {
            failed_probes + 1
        };
        let next = match outcome {
            _ if !backend.is_admitted() => State::Gone,
            Ok(observed) => observed,
            Err(ProbeFailed) if failed_probes >= FAILURE_THRESHOLD => State::Gone,
            // Keep the state until enough probes have failed.
            Err(ProbeFailed) => *backend.state.borrow(),
        };
        let has_changed = backend.set_state(next);
        if has_changed {
            tracing::info!(server = %url, state = ?next, "the API server");
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// The server is not ready, or has not responded. A refused connection does not count as a failed
/// probe, because it has its own state, [`State::Refuses`].
struct ProbeFailed;

/// Runs [`check_readyz`] with a timeout.
async fn probe_once(client: &kube::Client, backend: &Backend) -> Result<State, ProbeFailed> {
    match timeout(PROBE_TIMEOUT, check_readyz(client, backend)).await {
        Ok(outcome) => outcome,
        Err(_elapsed) => {
            backend.report_down();
            Err(ProbeFailed)
        }
    }
}

/// Requests `/readyz`, and updates the fence and the source address from the response.
async fn check_readyz(client: &kube::Client, backend: &Backend) -> Result<State, ProbeFailed> {
    let request = http::Request::get("/readyz")
        .body(kube::client::Body::empty())
        .map_err(|_| ProbeFailed)?;
    let response = client.send(request).await;
    let (head, body) = match response {
        Ok(response) => response.into_parts(),
        Err(error) => {
            backend.report_down();
            if is_connection_refused(&error) {
                return Ok(State::Refuses);
            }
            return Err(ProbeFailed);
        }
    };
    backend.record_headers(&head);
    // Drain the body, so that the next probe can reuse the connection.
    let drained = body.collect_bytes().await;
    if drained.is_err() || !head.status.is_success() {
        return Err(ProbeFailed);
    }
    let is_leader = head.headers.contains_key(caravel_rpc::LEADS);
    Ok(if is_leader {
        State::Leads
    } else {
        State::Ready
    })
}

fn is_connection_refused(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        let io = error.downcast_ref::<std::io::Error>();
        if io.is_some_and(|io| io.kind() == std::io::ErrorKind::ConnectionRefused) {
            return true;
        }
        cause = error.source();
    }
    false
}

/// Accepts up to `limit` concurrent connections until `shutdown`, and returns when the last has
/// closed.
async fn accept_and_forward(
    listener: TcpListener,
    limit: usize,
    backends: Backends,
    shutdown: &CancellationToken,
) {
    // Each connection needs one permit of this pool, which is shared fairly among client addresses.
    let pool = Pool::new(limit);
    let mut connections = JoinSet::new();
    loop {
        // Forget the connections that have closed.
        while connections.try_join_next().is_some() {}
        let (client, peer) = match shutdown.run_until_cancelled(listener.accept()).await {
            None => break,
            Some(Ok(accepted)) => accepted,
            Some(Err(error)) => {
                tracing::warn!(%error, "accepting a connection");
                sleep(PROBE_INTERVAL).await;
                continue;
            }
        };
        let Ok(permit) = pool.take(peer.ip(), 1) else {
            tracing::debug!(source = %peer, "the source has its share of connections: closing another");
            continue;
        };
        let backends = backends.subscribe();
        spawn::spawn(&mut connections, async move {
            tokio::select! {
                () = serve(client, backends) => {}
                // The pool is full, and gave this permit to a source with fewer connections.
                () = permit.revoked() => {}
            }
        });
    }
    // Close the listener first, so that another listener on the same port gets the new connections.
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Connects a client to the best server, and copies bytes until the connection ends or must move.
async fn serve(mut client: TcpStream, backends: watch::Receiver<Vec<Backend>>) {
    let begun = Instant::now();
    let (mut upstream, backend) = loop {
        let known = backends.borrow().clone();
        match connect_to_best(&known).await {
            Some(reached) => break reached,
            None if begun.elapsed() >= MAX_CLIENT_WAIT => return,
            None => sleep(RECONNECT_DELAY).await,
        }
    };
    // Disable Nagle's algorithm, because API messages are small. A failure to do so only adds
    // latency.
    let _ = (client.set_nodelay(true), upstream.set_nodelay(true));
    // The node's own daemons connect from loopback, and pods from their addresses.
    let is_daemon = client.peer_addr().is_ok_and(|peer| peer.ip().is_loopback());
    // `copy_bidirectional` borrows the stream, so keepalive is set through a second descriptor.
    let socket = SockRef::from(&upstream).try_clone();
    let keepalive =
        async { keepalive::adapt_to_nat(&socket?, backend.source.subscribe(), is_daemon).await };
    tokio::select! {
        // Either side may close or fail, and neither case needs handling.
        _ = copy_bidirectional(&mut client, &mut upstream) => {}
        () = until_failover_is_due(&backend, backends) => {}
        () = backend.until_not_admitted() => {}
        // This branch only runs the keepalive logic, and never ends the connection.
        () = keepalive.then(|_| std::future::pending()) => {}
    }
}

/// Connects to the most preferred admitted server that accepts.
async fn connect_to_best(backends: &[Backend]) -> Option<(TcpStream, Backend)> {
    let mut backends: Vec<_> = backends
        .iter()
        .filter(|backend| backend.is_admitted())
        .collect();
    // The random number spreads connections over the servers that have the same state.
    backends.sort_by_cached_key(|backend| {
        (
            *backend.state.borrow(),
            caravel_host::random::value::<u32>(),
        )
    });
    for backend in backends {
        let connecting = caravel_host::net::connect(&backend.address);
        if let Ok(Ok(stream)) = timeout(CONNECT_TIMEOUT, connecting).await {
            return Some((stream, backend.clone()));
        }
    }
    None
}

/// Returns when `backend` is gone or no longer listed, and another server is ready to take over.
async fn until_failover_is_due(backend: &Backend, mut backends: watch::Receiver<Vec<Backend>>) {
    let is_listed_in = |list: &[Backend]| {
        list.iter()
            .any(|other| Arc::ptr_eq(&other.state, &backend.state))
    };
    loop {
        // First wait until the server is down, or is no longer listed.
        let mut listed = backends.clone();
        tokio::select! {
            () = until_down_and_drained(backend.state.subscribe()) => {}
            _ = listed.wait_for(|known| !is_listed_in(known)) => {}
        }
        // Then wait until any server is ready. Start over if the list changes meanwhile.
        let known = backends.borrow_and_update().clone();
        tokio::select! {
            () = any_ready(&known) => {}
            Ok(()) = backends.changed() => continue,
        }
        // The server that became ready may be `backend` itself. In that case, keep waiting.
        let has_recovered = backend.state.borrow().is_ready() && is_listed_in(&known);
        if !has_recovered {
            return;
        }
    }
}

/// Waits until the server is gone, or until `SHUTDOWN_GRACE` after it began to refuse connections.
async fn until_down_and_drained(mut state: watch::Receiver<State>) {
    let down = state.wait_for(|state| matches!(state, State::Refuses | State::Gone));
    let may_be_shutting_down = down.await.is_ok_and(|state| *state == State::Refuses);
    if may_be_shutting_down {
        // Let the server finish its responses. If it was killed instead, this wait delays nobody,
        // because its connections have already closed.
        sleep(SHUTDOWN_GRACE).await;
    }
}

/// Waits until one of the servers is ready.
async fn any_ready(backends: &[Backend]) {
    if backends.is_empty() {
        return std::future::pending().await;
    }
    let mut states: Vec<_> = backends
        .iter()
        .map(|backend| backend.state.subscribe())
        .collect();
    let ready = states
        .iter_mut()
        .map(|receiver| receiver.wait_for(|state| state.is_ready()).boxed());
    drop(select_all(ready).await);
}

#[cfg(test)]
mod tests;
