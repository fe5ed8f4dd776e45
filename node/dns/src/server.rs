//! Starts and stops the server, and serves its sockets: DNS over UDP and TCP, and the metrics
//! endpoint.

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::MetricsError;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::forward::{Nameservers, read_frame, write_frame};
use crate::lookup::View;
use crate::message::{MAX_DATAGRAM, Transport};
use crate::metrics::Metrics;
use crate::quota::Quota;
use crate::resolver::{Progress, Resolver};
use crate::source::Status;
use crate::{socket, source, spawn};

/// The time that a TCP client has to send each query, and to read each response.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// The grace period at shutdown for queries that wait for a nameserver.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed `accept`, as when file descriptors have run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
const MAX_DNS_CONNECTIONS: usize = 1000;
const MAX_DNS_CONNECTIONS_PER_CLIENT: usize = 200;
const MAX_METRICS_CONNECTIONS: usize = 32;
const MAX_METRICS_CONNECTIONS_PER_CLIENT: usize = 4;

/// The DNS server's configuration.
#[derive(Clone)]
pub struct DnsConfig {
    /// The addresses to listen on, by UDP and TCP. They need not be assigned to a link yet.
    pub listen: Vec<SocketAddr>,
    /// Where to serve `/metrics`.
    pub metrics: Option<SocketAddr>,
    /// The cluster domain, such as `cluster.local`.
    pub domain: String,
    /// The upstream nameservers for all other names.
    pub nameservers: Nameservers,
    /// Where the cluster's Services and endpoints are read from.
    pub source: caravel_endpoints::Source,
    /// Whether an older DNS process is still serving. If so, the new process listens only once it
    /// has listed the cluster's objects, so that no query fails meanwhile.
    pub has_predecessor: bool,
}

/// Why the server cannot run.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error(
        "listen on {address}: {source}; stop the program that has this port, or set {flag} to a free one"
    )]
    Listen {
        address: SocketAddr,
        flag: &'static str,
        source: io::Error,
    },
    #[error(transparent)]
    Metrics(#[from] MetricsError),
}

/// Serves until `shutdown` is done.
///
/// # Errors
/// When an address cannot be listened on.
pub async fn run(
    config: DnsConfig,
    status: &watch::Sender<Status>,
    shutdown: impl Future<Output = ()>,
) -> Result<(), DnsError> {
    let resolver = Arc::new(Resolver::new(View::new(&config.domain), Metrics::new()?));
    let own_addresses: Vec<IpAddr> = config.listen.iter().map(SocketAddr::ip).collect();
    // `listed` records which of the cluster's objects have been listed once.
    let listed = watch::Sender::default();
    let stop = CancellationToken::new();
    // Three futures run together. `background` keeps the resolver's data current, and never ends.
    let background = async {
        tokio::join!(
            source::follow_nameservers(&config.nameservers, &own_addresses, &resolver, status),
            source::follow_cluster(&config.source, &config.domain, &resolver, &listed, status),
            resolver.forwarder.check_health(),
        )
    };
    // `serve` opens the sockets, and ends when their tasks have drained after `stop`.
    let serve = async {
        if config.has_predecessor {
            let listing = stop.run_until_cancelled(source::until_listed(&listed));
            let was_stopped = listing.await.is_none();
            if was_stopped {
                return Ok(());
            }
        }
        let mut servers = listen(&config, &resolver, &stop)?;
        status.send_modify(|status| status.is_listening = true);
        while servers.join_next().await.is_some() {}
        Ok(())
    };
    // `deadline` cancels `stop` at shutdown, and limits the time for draining.
    let deadline = async {
        shutdown.await;
        stop.cancel();
        sleep(DRAIN_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        _ = Box::pin(background) => Ok(()),
        () = deadline => Ok(()),
        served = serve => served,
    }
}

fn listen(
    config: &DnsConfig,
    resolver: &Arc<Resolver>,
    stop: &CancellationToken,
) -> Result<JoinSet<()>, DnsError> {
    let failed = |address, flag| {
        move |source| DnsError::Listen {
            address,
            flag,
            source,
        }
    };
    let mut servers = JoinSet::new();
    for &address in &config.listen {
        let udp = socket::udp(address).map_err(failed(address, "--dns-port"))?;
        let tcp = socket::listener(address).map_err(failed(address, "--dns-port"))?;
        spawn::start(&mut servers, serve_udp(udp, resolver.clone(), stop.clone()));
        let resolver = resolver.clone();
        let serve = move |stream, client| serve_tcp(stream, client, resolver.clone());
        let quota = Quota::new(MAX_DNS_CONNECTIONS, MAX_DNS_CONNECTIONS_PER_CLIENT);
        spawn::start(&mut servers, accept(tcp, quota, serve, stop.clone()));
    }
    if let Some(address) = config.metrics {
        let tcp = socket::listener(address).map_err(failed(address, "--dns-metrics-port"))?;
        let resolver = resolver.clone();
        let serve = move |stream, _| serve_metrics(stream, resolver.clone());
        let quota = Quota::new(MAX_METRICS_CONNECTIONS, MAX_METRICS_CONNECTIONS_PER_CLIENT);
        spawn::start(&mut servers, accept(tcp, quota, serve, stop.clone()));
    }
    Ok(servers)
}

/// Serves UDP. Local and cached answers are sent from this task, and each forwarded query gets a
/// task of its own.
///
/// After `stop` is cancelled, the socket stays open until the pending queries are answered. New
/// queries are served meanwhile, even if a newer DNS process already listens on the same port. With
/// SO_REUSEPORT, the kernel keeps sending a share of the datagrams to every open socket.
async fn serve_udp(socket: UdpSocket, resolver: Arc<Resolver>, stop: CancellationToken) {
    let socket = Arc::new(socket);
    let mut buffer = vec![0; MAX_DATAGRAM.into()];
    let mut forwarded = JoinSet::new();
    let mut is_stopping = false;
    let mut stopped = Box::pin(stop.cancelled());
    while !is_stopping || !forwarded.is_empty() {
        let (length, client) = tokio::select! {
            biased;
            received = socket.recv_from(&mut buffer) => match received {
                Ok(received) => received,
                Err(_) => continue,
            },
            // The task of a forwarded query has sent its response.
            Some(_) = forwarded.join_next() => continue,
            () = &mut stopped, if !is_stopping => {
                is_stopping = true;
                continue;
            }
        };
        match resolver.begin(&buffer[..length], client.ip(), Transport::Udp) {
            Progress::Ignored => {}
            // The send never waits, so that a vanished client cannot delay the others.
            Progress::Answered(response) => drop(send(&socket, &response, client)),
            Progress::Waiting(query) => {
                let (socket, resolver) = (socket.clone(), resolver.clone());
                spawn::start(&mut forwarded, async move {
                    drop(send(&socket, &resolver.finish(query).await, client));
                });
            }
        }
    }
}

fn send(socket: &UdpSocket, response: &[u8], client: SocketAddr) -> io::Result<usize> {
    socket2::SockRef::from(socket).send_to(response, &client.into())
}

/// Runs `serve` for each connection that `quota` admits, and closes the others at once. After
/// `stop`, it closes the listener and waits for the open connections.
async fn accept<F: Future<Output = Option<()>> + Send + 'static>(
    listener: TcpListener,
    quota: Quota,
    serve: impl Fn(TcpStream, IpAddr) -> F,
    stop: CancellationToken,
) {
    let mut connections = JoinSet::new();
    while let Some(accepted) = stop.run_until_cancelled(listener.accept()).await {
        let Ok((stream, client)) = accepted else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        if let Some(permit) = quota.acquire(client.ip()) {
            let serving = serve(stream, client.ip());
            spawn::start(&mut connections, async move {
                tokio::select! {
                    _ = serving => {}
                    // When the quota is full, the client with the most connections loses one.
                    () = permit.revoked() => {}
                }
            });
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Answers queries until a timeout, an I/O error or an ignored query ends the connection.
async fn serve_tcp(mut stream: TcpStream, client: IpAddr, resolver: Arc<Resolver>) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    loop {
        let Ok(Ok(query)) = timeout(TCP_TIMEOUT, read_frame(&mut stream)).await else {
            return None;
        };
        let response = match resolver.begin(&query, client, Transport::Tcp) {
            Progress::Ignored => return None,
            Progress::Answered(response) => response,
            Progress::Waiting(query) => resolver.finish(query).await,
        };
        let Ok(Ok(_)) = timeout(TCP_TIMEOUT, write_frame(&mut stream, &response)).await else {
            return None;
        };
    }
}

async fn serve_metrics(stream: TcpStream, resolver: Arc<Resolver>) -> Option<()> {
    let handler = service_fn(move |request: hyper::Request<Incoming>| {
        let (status, body) = match request.uri().path() {
            "/metrics" => match resolver.metrics.text(|kind| resolver.cached(kind)) {
                Ok(text) => (StatusCode::OK, text),
                Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string().into()),
            },
            _ => (StatusCode::NOT_FOUND, Vec::new()),
        };
        let mut response = Response::new(Full::new(Bytes::from(body)));
        *response.status_mut() = status;
        let text = HeaderValue::from_static(caravel_exporter::TEXT);
        response.headers_mut().insert(CONTENT_TYPE, text);
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), handler);
    timeout(TCP_TIMEOUT, connection)
        .await
        .ok()
        .and_then(Result::ok)
}
