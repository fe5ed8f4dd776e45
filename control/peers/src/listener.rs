//! Serves the peer port, where a cluster's servers call each other, until the server stops.
//!
//! This module also owns the tasks that *probe* a leader: when the leader's replication stream
//! breaks, such a task connects to the leader to find out whether its process has exited.

use crate::acceptor::{self, Acceptor};
use crate::client::GrpcTransport;
use crate::connections::{PING_INTERVAL, PING_TIMEOUT, TCP_USER_TIMEOUT, WINDOW};
use crate::incoming::{Incoming, RESUME_TIMEOUT};
use crate::leader_stream::LeaderStreams;
use crate::membership::Membership;
use crate::service::PeerService;
use crate::tls::PeerTls;
use caravel_auth::tls::TlsError;
use caravel_store::Store;
use socket2::SockRef;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Server;
use tonic::{Request, Status};

/// How long [`PeerServer::stop`] waits for calls in progress.
const DRAIN: Duration = Duration::from_secs(2);

/// The running peer listener. It stops when dropped.
pub struct PeerServer {
    tasks: JoinSet<()>,
    probes: LeaderProbes,
    stop: CancellationToken,
    certificate: PortCertificate,
}

/// Replaces the certificate and the trusted CAs of the running port.
#[derive(Clone)]
pub struct PortCertificate(watch::Sender<Acceptor>);

impl PortCertificate {
    /// # Errors
    /// The certificate or its key is invalid.
    pub fn replace(&self, tls: &PeerTls) -> Result<(), TlsError> {
        self.0.send_replace(Acceptor::new(tls)?);
        Ok(())
    }
}

/// The tasks that probe a leader after its stream broke. They outlive the broken gRPC call, and
/// stop with the listener.
#[derive(Clone)]
pub(crate) struct LeaderProbes {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl LeaderProbes {
    pub fn new(stop: CancellationToken) -> Self {
        Self {
            tasks: TaskTracker::new(),
            stop,
        }
    }

    /// Spawns a probe. The probe does not run if there is no Tokio runtime, or if the runtime is
    /// shutting down.
    pub fn begin(&self, probe: impl Future<Output = ()> + Send + 'static) {
        if let Ok(runtime) = Handle::try_current() {
            let probe = self.stop.clone().run_until_cancelled_owned(probe);
            self.tasks.spawn_on(probe, &runtime);
        }
    }

    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.tasks.len()
    }
}

impl Drop for PeerServer {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl PeerServer {
    #[must_use]
    pub fn certificate(&self) -> PortCertificate {
        self.certificate.clone()
    }

    /// Resolves when the listener stops. The listener also stops by itself if one of its tasks
    /// exits.
    pub fn stopped(&self) -> impl Future<Output = ()> + use<> {
        self.stop.clone().cancelled_owned()
    }

    /// Stops accepting calls, and waits up to `DRAIN` for those in progress.
    pub async fn stop(mut self) {
        self.stop.cancel();
        self.probes.tasks.close();
        let all = async {
            while self.tasks.join_next().await.is_some() {}
            self.probes.tasks.wait().await;
        };
        if tokio::time::timeout(DRAIN, all).await.is_err() {
            tracing::debug!("calls from other servers were aborted");
        }
    }
}

/// Refuses a client whose certificate was issued by the cluster's CA but does not identify a
/// server. This runs before the request's message is read.
fn only_servers(request: Request<()>) -> Result<Request<()>, Status> {
    crate::caller::server_of(&request)?;
    Ok(request)
}

/// Serves the peer port on `listener`.
///
/// # Errors
/// The certificate or its key is invalid.
pub fn serve(
    listener: TcpListener,
    tls: &PeerTls,
    store: &Store,
    transport: Arc<GrpcTransport>,
) -> Result<PeerServer, TlsError> {
    // The tasks below are spawned on the transport's own runtime.
    let _runtime = transport.enter();
    let (acceptor_sender, acceptor) = watch::channel(Acceptor::new(tls)?);
    let incoming = Arc::new(Incoming::default());
    let stop = CancellationToken::new();
    let probes = LeaderProbes::new(stop.clone());
    let service = PeerService {
        membership: Membership::new(store.clone(), transport.clone()),
        peer: store.peer(),
        incoming: incoming.clone(),
        leader_streams: LeaderStreams::new(store.peer(), probes.clone()),
    };
    let router = Server::builder()
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .add_service(InterceptedService::new(service.into_server(), only_servers));
    let mut tasks = JoinSet::new();
    let stopping = stop.clone();
    let stop_on_exit = stop.clone().drop_guard();
    tasks.spawn(async move {
        let _stop_on_exit = stop_on_exit;
        // The socket is registered with the runtime that bound it. Move it to this runtime.
        let listener = match listener.into_std().and_then(TcpListener::from_std) {
            Ok(listener) => listener,
            Err(error) => return tracing::error!(%error, "cannot serve the peer port"),
        };
        // With this timeout, the kernel closes a connection whose data stays unacknowledged.
        // Accepted sockets inherit it.
        if let Err(error) = SockRef::from(&listener).set_tcp_user_timeout(Some(TCP_USER_TIMEOUT)) {
            tracing::warn!(%error, "only pings will detect dead connections of peers");
        }
        let connections = acceptor::connections(listener, acceptor);
        let served = router
            .serve_with_incoming_shutdown(connections, stopping.cancelled_owned())
            .await;
        if let Err(error) = served {
            tracing::error!(%error, "the peer listener failed");
        }
    });
    let stopping = stop.clone();
    let stop_on_exit = stop.clone().drop_guard();
    tasks.spawn(async move {
        let _stop_on_exit = stop_on_exit;
        while stopping
            .run_until_cancelled(tokio::time::sleep(RESUME_TIMEOUT))
            .await
            .is_some()
        {
            // Discard a partly received snapshot that the leader has not resumed.
            incoming.expire();
        }
    });
    Ok(PeerServer {
        tasks,
        probes,
        stop,
        certificate: PortCertificate(acceptor_sender),
    })
}
