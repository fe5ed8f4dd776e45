//! Accepts the API server's connections ([`serve`]), and runs each in a task ([`run_connection`]).
//!
//! A connection has timeouts for the handshake, its first request, request headers and idleness. It
//! also has a limit on streams, and bounded buffers in both directions. On shutdown it is closed
//! after a short grace period. The number of connections is shared fairly among addresses and users
//! ([`crate::connection::slots`]). A client that stops reading is disconnected
//! ([`crate::connection::outbox`]).
//!
//! Nodes' heartbeats must stay fast under load. So the [`Pacer`] limits how many list and watch
//! responses are runnable at once, and a node's Lease renewals run on the dedicated *Lease thread*.
//! Each connection has a [`Placement`], which moves it between threads:
//!
//! 1. The connection starts on Tokio's worker threads.
//! 2. After a node has renewed its Lease over it, the connection moves to the Lease thread.
//! 3. Any other request moves it back. Under HTTP/1, that request waits for the move. Under HTTP/2,
//!    the request is a task of its own, which [`StreamExecutor`] starts on the workers at once.

use crate::connection::activity::Activity;
use crate::connection::body::{Body, BoxError};
use crate::connection::holder::Holder;
use crate::connection::outbox::{Connection, LongRunning, Outbox};
use crate::connection::pacer::{Class, Pacer};
use crate::connection::peer::Peer;
use crate::connection::placement::{Placement, Socket};
use crate::connection::rare::poll_only_when_woken;
use crate::connection::slots::{Connections, MAX_READ_BUFFER_BYTES, Slot};
use crate::connection::spawn::{CLIENT, HANDSHAKE_TIMEOUT};
use crate::connection::streams::Abort;
use crate::connection::wrong_clocks::WrongClocks;
use crate::encoding::respond;
use crate::filters::audit;
use caravel_auth::Authority;
use caravel_host::DedicatedThread;
use caravel_tls::pake::{Binding, Session};
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const MAX_STREAMS: u32 = 250;
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// A connection without a request for this long is closed, as upstream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// The most header lines of a request. A proxy that impersonates a user sends one for each group.
const MAX_HEADERS: usize = 1_000;
/// The time that open requests get to finish after shutdown has begun.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The HTTP/2 flow control window of a stream. It is the same as in Kubernetes, and 99 % of objects
/// fit into it.
const STREAM_WINDOW: u32 = 256 * 1024;
/// The HTTP/2 flow control window of a connection.
const CONNECTION_WINDOW: u32 = 4 * STREAM_WINDOW;
/// The most bytes that are buffered for one HTTP/2 stream whose client is not reading.
const SEND_BUFFER: usize = 128 * 1024;
/// `TCP_NOTSENT_LOWAT`: the most bytes that the kernel buffers for a client without having sent them.
const MAX_UNSENT_BYTES: u32 = 128 * 1024;

/// Responds to the requests of all connections.
pub(crate) trait Handler: Send + Sync {
    fn handle(&self, request: http::Request<Body>) -> BoxFuture<'_, http::Response<Body>>;
}

/// The state that all connections share.
pub(crate) struct Server {
    pub handler: Box<dyn Handler>,
    /// The cluster's CAs.
    pub authority: Arc<Authority>,
    /// Limits the memory of responses that clients have not read yet.
    pub outbox: Arc<Outbox>,
    /// Warns about clients that reject the server's certificate as expired, because their clock is
    /// probably wrong.
    pub wrong_clocks: Arc<WrongClocks>,
    pub audit: Option<audit::Log>,
    /// Cancelled when the accept loop stops. All watches then end.
    pub shutting_down: CancellationToken,
}

/// Accepts connections until `shutdown`, and then gives open requests [`GRACE_PERIOD`] to finish.
pub(crate) async fn serve(
    server: Arc<Server>,
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    shutdown: CancellationToken,
) -> std::io::Result<()> {
    let lease_thread = Arc::new(DedicatedThread::start("leases")?);
    let acceptor = tokio_rustls::TlsAcceptor::from(tls);
    let cores = caravel_host::cores();
    let connections = Connections::new(cores);
    let tracker = TaskTracker::new();
    let pacer = Arc::new(Pacer::new(cores));
    // The pacer must run until the last response is sent, and never ends by itself. So it is not in
    // `tracker`, whose tasks the shutdown waits for.
    let mut tasks = caravel_supervisor::Tasks::default();
    let task_pacer = pacer.clone();
    tasks.spawn("pacer", async move { task_pacer.run().await });
    if let Some(audit) = &server.audit {
        tasks.spawn("audit-log", audit.writer_ended());
    }
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            ended = tasks.first_end() => return Err(std::io::Error::other(ended)),
            accepted = listener.accept() => accepted,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is a lack of file descriptors. Sleep instead of spinning.
                tracing::warn!(%error, "accept connection");
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        let connection = Connection::new(CancellationToken::new());
        let Ok(slot) = connections.admit(address.ip(), connection.close.clone()) else {
            tracing::debug!(%address, "too many connections");
            continue;
        };
        let accepted = Accepted {
            stream,
            address,
            connection,
            slot: Arc::new(slot),
        };
        let (server, acceptor, shutdown) = (server.clone(), acceptor.clone(), shutdown.clone());
        let (pacer, lease_thread) = (pacer.clone(), lease_thread.clone());
        tracker.spawn(async move {
            let placement = Arc::new(Placement::default());
            let work = run_connection(
                server,
                pacer,
                placement.clone(),
                accepted,
                acceptor,
                shutdown,
            );
            if let Err(error) = placement.run(&lease_thread, Box::pin(work)).await {
                tracing::debug!(%error, %address, "connection ended");
            }
        });
    }
    // Close the port, so that a client tries another server instead of waiting for a handshake.
    drop(listener);
    server.shutting_down.cancel();
    tracker.close();
    if tokio::time::timeout(GRACE_PERIOD + Duration::from_secs(1), tracker.wait())
        .await
        .is_err()
    {
        tracing::warn!("connections were still open at the end of the grace period");
    }
    if let Some(audit) = &server.audit {
        audit.flush().await;
    }
    Ok(())
}

struct Accepted {
    stream: TcpStream,
    address: SocketAddr,
    /// The outbox's handle. Cancelling `connection.close` closes the connection at once.
    connection: Connection,
    /// Counts this connection against the limit on connections.
    slot: Arc<Slot>,
}

/// Serves one connection, from its TLS handshake until it is closed.
async fn run_connection(
    server: Arc<Server>,
    pacer: Arc<Pacer>,
    placement: Arc<Placement>,
    accepted: Accepted,
    acceptor: tokio_rustls::TlsAcceptor,
    shutdown: CancellationToken,
) -> Result<(), BoxError> {
    let Accepted {
        stream,
        address,
        connection,
        slot,
    } = accepted;
    // Phase 1: complete the TLS handshake, and identify the peer.
    stream.set_nodelay(true)?;
    socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
    let activity = Arc::new(Activity::new());
    let socket = Socket::new(stream, placement.clone(), slot.clone(), activity.clone());
    let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(socket));
    let Some(timed_handshake) = connection.close.run_until_cancelled(handshake).await else {
        return Ok(());
    };
    let handshake_result = timed_handshake?;
    let tls_stream =
        handshake_result.inspect_err(|error| server.wrong_clocks.record(address.ip(), error))?;
    let peer = peer_of(address, tls_stream.get_ref().1);
    // This future completes if a CA rotation stops trusting the client's certificate.
    let revoked = server.authority.revoked(peer.certificates.clone());
    let cas_and_peer = (server.authority.clone(), peer.clone());
    let service_activity = activity.clone();
    let closed = connection.close.clone();
    let executor = StreamExecutor {
        placement: placement.clone(),
        workers: Handle::current(),
    };

    // Phase 2: serve requests. hyper calls `service` for each one. The closure records the arrival,
    // and its future calls the handler and passes the response through the pacer and the outbox.
    let service =
        hyper::service::service_fn(move |mut request: http::Request<hyper::body::Incoming>| {
            // `renewal` is `Some` for a Lease renewal that may run on the Lease thread. Any other
            // request sends the connection back to the workers.
            let renewal = placement.arrive(&request, service_activity.is_idle());
            let (placement, peer) = (placement.clone(), peer.clone());
            let server = server.clone();
            // The connection is not idle until this guard is dropped with the response's body.
            let open_request = Activity::open(&service_activity);
            let connection = connection.clone();
            let pacer = pacer.clone();
            let slot = slot.clone();
            // A large request enlarges the read buffer, so the connection then counts for more.
            slot.request_arrived(buffered_body_bytes(&request));
            request.extensions_mut().insert(peer.clone());
            let mut request = request.map(|body| body.map_err(Into::into).boxed_unsync());
            async move {
                if request.version() < http::Version::HTTP_2 {
                    // An HTTP/1 request runs in the connection's task, so wait for any move.
                    placement.settled().await;
                }
                // This token aborts the request's HTTP/2 stream, or else its whole connection.
                let abort = ABORT_STREAM.try_with(Clone::clone);
                let abort = abort.unwrap_or_else(|_| connection.close.clone());
                request.extensions_mut().insert(Abort(abort.clone()));
                let response = server.handler.handle(request).await;
                // The handler puts the request's user, the *holder*, into the response's
                // extensions. From now on, the connection counts against that user's share.
                if let Some(holder) = response.extensions().get::<Holder>() {
                    slot.used_by(holder);
                }
                if response.status() == http::StatusCode::SWITCHING_PROTOCOLS {
                    slot.upgraded();
                }
                // A node's successful renewal moves the connection to the Lease thread.
                let is_node = peer.is_node();
                if let Some(renewal) = renewal
                    && response.status().is_success()
                    && is_node
                {
                    placement.renewed(renewal);
                }
                // The pacer has a separate queue for each class of response. `is_node_service`
                // means a node's DNS server or Ingress proxy.
                let class = match response.extensions().get::<LongRunning>() {
                    Some(LongRunning::Watch) => Class::Watch,
                    _ if is_node || peer.is_node_service() => Class::Node,
                    _ => Class::Other,
                };
                let holder = response
                    .extensions()
                    .get::<Holder>()
                    .cloned()
                    .unwrap_or_default();
                let response = response.map(|body| pacer.pace(body, class, holder));
                let response = server
                    .outbox
                    .send(response, &connection, abort)
                    .unwrap_or_else(|error| respond::error(&error, Default::default()));
                Ok::<_, std::convert::Infallible>(
                    response.map(|body| open_request.until_sent(body)),
                )
            }
        });
    let builder = http_builder(executor);
    let serving = builder.serve_connection_with_upgrades(TokioIo::new(tls_stream), service);
    tokio::pin!(serving);

    // Phase 3: close the connection. `must_close` completes when the server wants that, and yields
    // whether open requests get the grace period to finish.
    let must_close = poll_only_when_woken(async {
        tokio::select! {
            () = revoked => false,
            () = closed.cancelled() => false,
            () = shutdown.cancelled() => true,
            // A client that has sent no request has nothing to finish.
            () = activity.idle(FIRST_REQUEST_TIMEOUT, IDLE_TIMEOUT) => activity.had_request(),
        }
    });
    tokio::select! {
        // An upgraded connection, such as a WebSocket, outlives this task and `revoked`. It takes
        // `cas_and_peer` from the task-local `CLIENT`, and watches for the revocation itself.
        done = CLIENT.scope(cas_and_peer, serving.as_mut()) => return done,
        is_graceful = must_close => if !is_graceful {
            return Ok(());
        },
    }
    serving.as_mut().graceful_shutdown();
    tokio::time::timeout(GRACE_PERIOD, serving).await?
}

tokio::task_local! {
    /// Aborts the HTTP/2 stream that the current task serves.
    static ABORT_STREAM: CancellationToken;
}

/// Runs each HTTP/2 stream as a task that can be aborted on its own. After an abort, hyper resets
/// the stream and drops its buffered data.
#[derive(Clone)]
struct StreamExecutor {
    placement: Arc<Placement>,
    workers: Handle,
}

impl<F> hyper::rt::Executor<F> for StreamExecutor
where
    F: Future + Send + 'static,
{
    fn execute(&self, stream: F) {
        let abort = CancellationToken::new();
        let aborted = abort.clone();
        let task = ABORT_STREAM.scope(abort, async move {
            tokio::select! {
                _ = stream => {}
                () = aborted.cancelled() => {}
            }
        });
        // hyper calls the service before the executor, so `placement` has already seen this
        // request. A renewal stays on the connection's current thread, normally the Lease thread.
        if self.placement.wants_dedicated() {
            caravel_host::spawn(task);
        } else {
            self.workers.spawn(task);
        }
    }
}

/// Describes the client of a connection whose TLS handshake has completed.
fn peer_of(address: SocketAddr, tls: &rustls::ServerConnection) -> Peer {
    let certificates = tls
        .peer_certificates()
        .map(<[_]>::to_vec)
        .unwrap_or_default();
    let mut peer = Peer::new(Some(address), certificates);
    // A joining machine can use this password-authenticated key exchange (PAKE) to prove that it
    // knows a join secret.
    peer.pake = Binding::of(tls).map(|binding| Arc::new(Session::new(binding)));
    peer
}

/// Sets the limits and timeouts of HTTP/1 and HTTP/2.
fn http_builder(executor: StreamExecutor) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        // hyper starts this timeout at the previous response, so it acts as the idle timeout.
        // `Activity` enforces the shorter `FIRST_REQUEST_TIMEOUT`.
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(MAX_READ_BUFFER_BYTES)
        .max_headers(MAX_HEADERS)
        // `pipeline_flush` stays off: with it, hyper reads a whole response into memory, however
        // slowly its client reads. Turning `writev` on makes hyper queue the body's pieces.
        // Otherwise hyper copies them into a buffer of the connection, which never shrinks.
        .writev(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_header_list_size(64 * 1024)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_send_buf_size(SEND_BUFFER)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20));
    builder
}

/// The bytes of a body that pass through the connection's read buffer. It is 0 for HTTP/2, which
/// reads only one frame at a time.
fn buffered_body_bytes(request: &http::Request<hyper::body::Incoming>) -> usize {
    if request.version() >= http::Version::HTTP_2 {
        return 0;
    }
    let length = http_body::Body::size_hint(request.body()).upper();
    length
        .and_then(|length| usize::try_from(length).ok())
        .unwrap_or(usize::MAX)
}
