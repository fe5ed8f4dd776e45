//! Pools the Ingress proxy's HTTP/2 connections to pods. All clients of one worker thread share the
//! pool. When every connection to a pod has reached the pod's stream limit, another one is opened.
//!
//! An [`Account`] tracks the memory of one connection and its streams. Its `close_token` is
//! cancelled when the connection must close, for example to free memory for another namespace.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, poll_fn};
use http::uri::{Scheme, Uri};
use http::{HeaderValue, Request, Response, Version, header};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::dial::{Key, Peer};
use super::failure::Failure;
use super::take_request;
use crate::limits::shares::{Account, BACKEND_COST, Charge, Full, MAX_BUFFER_BYTES, STREAM_WINDOW};
use crate::pool::backend_tls::BackendTls;
use crate::proxy::body::{self, Body};
use crate::spawn;

/// The most connections to one pod. At the usual limit of 100 streams each, they carry more
/// requests than the proxy admits in total.
const MAX_CONNECTIONS_PER_POD: usize = 256;
/// The flow control window of a connection. It is the largest possible, so that a client that does
/// not read cannot stall the other clients' streams.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// The most streams per connection, so that the streams' windows fit into the connection's window.
const MAX_STREAMS: usize = 1024;

/// A pod's connections get no new streams once the first of them is this old.
const LIFETIME: Duration = Duration::from_secs(30);

/// A connection that is opening, is open, or has failed to open. `peek` returns `None` while it is
/// opening. Requests that arrive during the handshake await it, instead of opening more
/// connections.
type SharedConnection = Shared<BoxFuture<'static, Result<Arc<Connection>, Failure>>>;

#[derive(Default)]
pub(super) struct Connections(Mutex<HashMap<Key, PodConnections>>);

struct PodConnections {
    connections: Vec<SharedConnection>,
    first_opened_at: Instant,
}

struct Connection {
    sender: SendRequest<Body>,
    counts: Arc<StreamCounts>,
    account: Arc<Account>,
}

struct StreamCounts {
    open: AtomicUsize,
    /// The pod's `SETTINGS_MAX_CONCURRENT_STREAMS`.
    limit: AtomicUsize,
}

/// The result of searching a pod's connections for a free stream.
enum Vacancy {
    Reserved(SendRequest<Body>, Stream),
    /// Every open connection is full, and this one is opening.
    Opening(SharedConnection),
}

/// A guard that counts as an open stream. The request's and the response's body both hold it.
pub(super) struct Stream {
    counts: Arc<StreamCounts>,
    pub account: Arc<Account>,
    /// The memory that is charged to the account for this stream.
    charge: Option<Charge>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.counts.open.fetch_sub(1, Relaxed);
    }
}

/// Converts an HTTP/1.1 request to HTTP/2, which moves `Host` into the URI.
pub(super) fn convert(request: &mut Request<Body>, is_tls: bool) -> Option<()> {
    let headers = request.headers_mut();
    let host = headers.remove(header::HOST)?;
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    let uri = Uri::builder()
        .scheme(if is_tls { Scheme::HTTPS } else { Scheme::HTTP })
        .authority(host.as_bytes());
    *request.uri_mut() = uri
        .path_and_query(request.uri().path_and_query()?.clone())
        .build()
        .ok()?;
    *request.version_mut() = Version::HTTP_2;
    Some(())
}

impl Connections {
    /// Sends the request on a free stream. `admit` creates the account for a new connection, or
    /// fails if there is no memory for it. After a failure, `request` is still set if the request
    /// can be retried.
    pub async fn send(
        &self,
        pod: Peer<'_>,
        admit: impl Fn() -> Result<Arc<Account>, Full>,
        request: &mut Option<Request<Body>>,
    ) -> Result<(Response<Incoming>, Arc<Stream>), Failure> {
        let (mut sender, stream) = self.charged_stream(pod, admit).await?;
        // The connection must not count as stalled before this request's timeout.
        stream.account.stall_limit.extend_for(pod.timeout);
        let stream = Arc::new(stream);
        // `take_request` leaves a copy in `request` if the request is safe to repeat.
        let sent = sender.try_send_request(
            take_request(request)?.map(|body| body::with_guard(body, stream.clone())),
        );
        let response = sent.await.map_err(|mut error| {
            // Without a copy, the request can be retried only if hyper has not sent it.
            let unsent = error.take_message();
            if request.is_none() {
                *request = unsent;
            }
            Failure::http(pod.address, error.into_error())
        })?;
        Ok((response, stream))
    }

    /// Reserves a stream, and charges its memory to the connection's account.
    async fn charged_stream(
        &self,
        pod: Peer<'_>,
        admit: impl Fn() -> Result<Arc<Account>, Full>,
    ) -> Result<(SendRequest<Body>, Stream), Failure> {
        let (sender, mut stream) = self.wait_for_stream(pod, admit).await?;
        stream.charge = Some(stream.account.charge(BACKEND_COST)?);
        Ok((sender, stream))
    }

    /// Reserves a stream on an open connection. If all are full, waits for a new connection. Other
    /// waiting requests may fill that connection first, and the loop then repeats.
    async fn wait_for_stream(
        &self,
        pod: Peer<'_>,
        admit: impl Fn() -> Result<Arc<Account>, Full>,
    ) -> Result<(SendRequest<Body>, Stream), Failure> {
        loop {
            let opening = match self.find_vacancy(pod, &admit)? {
                Vacancy::Reserved(sender, stream) => return Ok((sender, stream)),
                Vacancy::Opening(opening) => opening,
            };
            let connection = opening.await?;
            if let Some(reserved) = connection.reserve_stream() {
                return Ok(reserved);
            }
        }
    }

    /// Reserves a stream on an open connection, or else makes sure that a connection is opening.
    fn find_vacancy(
        &self,
        pod: Peer<'_>,
        admit: impl Fn() -> Result<Arc<Account>, Full>,
    ) -> Result<Vacancy, Failure> {
        let mut pods = self.0.lock();
        let of_pod = pods.entry(pod.key()).or_insert_with(|| PodConnections {
            connections: Vec::new(),
            first_opened_at: Instant::now(),
        });
        let connections = &mut of_pod.connections;
        connections.retain(is_open_or_opening);
        for shared in connections.iter() {
            if let Some(Ok(connection)) = shared.peek()
                && let Some((sender, stream)) = connection.reserve_stream()
            {
                return Ok(Vacancy::Reserved(sender, stream));
            }
        }
        if let Some(newest) = connections.last()
            && newest.peek().is_none()
        {
            return Ok(Vacancy::Opening(newest.clone()));
        }
        if connections.len() >= MAX_CONNECTIONS_PER_POD {
            return Err(Failure::StreamLimit(pod.address));
        }
        let opening = connect(pod.address, pod.tls.cloned(), admit()?);
        let opening = opening.boxed().shared();
        connections.push(opening.clone());
        Ok(Vacancy::Opening(opening))
    }

    /// Retires old connections. Each closes after its last stream.
    pub fn sweep(&self) {
        self.0
            .lock()
            .retain(|_, of_pod| of_pod.first_opened_at.elapsed() < LIFETIME);
    }
}

fn is_open_or_opening(shared: &SharedConnection) -> bool {
    match shared.peek() {
        Some(Ok(connection)) => {
            !connection.sender.is_closed() && !connection.account.close_token.is_cancelled()
        }
        Some(Err(_)) => false,
        None => true,
    }
}

impl Connection {
    /// Returns `None` if the connection is at its limit.
    fn reserve_stream(&self) -> Option<(SendRequest<Body>, Stream)> {
        let limit = self.counts.limit.load(Relaxed).min(MAX_STREAMS);
        let one_more = |open| (open < limit).then_some(open + 1);
        let Ok(_previous) = self.counts.open.try_update(Relaxed, Relaxed, one_more) else {
            return None;
        };
        let stream = Stream {
            counts: self.counts.clone(),
            account: self.account.clone(),
            charge: None,
        };
        Some((self.sender.clone(), stream))
    }
}

/// Opens a connection, and waits until the pod has announced its stream limit.
async fn connect(
    address: SocketAddr,
    tls: Option<BackendTls>,
    account: Arc<Account>,
) -> Result<Arc<Connection>, Failure> {
    let executor = NotifyingExecutor {
        polled: Arc::default(),
        account: account.clone(),
    };
    let mut builder = Builder::new(executor.clone());
    builder
        .initial_max_send_streams(0)
        .initial_stream_window_size(STREAM_WINDOW as u32)
        .max_send_buf_size(MAX_BUFFER_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let pod = Peer {
        address,
        tls: tls.as_ref(),
        // NetworkPolicies must be able to recognize the proxy.
        hides_proxy_identity: false,
        timeout: Duration::ZERO,
    };
    let transport = pod.connect(Some(b"h2"), &account).await?;
    let (sender, mut connection) = builder
        .handshake(hyper_util::rt::TokioIo::new(transport))
        .await
        .map_err(|error| Failure::http(address, error))?;
    // The limit was set to 0 above, and stays so until the pod's SETTINGS frame arrives.
    while connection.current_max_send_streams() == 0 {
        tokio::select! {
            _ = &mut connection => return Err(Failure::NoHttp2(address)),
            () = executor.polled.notified() => {}
        }
    }
    let counts = Arc::new(StreamCounts {
        open: AtomicUsize::new(0),
        limit: connection.current_max_send_streams().into(),
    });
    let counts_of_task = counts.clone();
    // Drive the connection in a task that stops when the account's `close_token` is cancelled. The
    // pod may change its stream limit later, so each poll copies the current limit.
    spawn::serving(
        account.clone(),
        poll_fn(move |context| {
            let limit = connection.current_max_send_streams();
            counts_of_task.limit.store(limit, Relaxed);
            Pin::new(&mut connection).poll(context).map(drop)
        }),
    );
    Ok(Arc::new(Connection {
        sender,
        counts,
        account,
    }))
}

/// The executor for one connection's hyper tasks. hyper does not signal the arrival of SETTINGS, so
/// the executor notifies `polled` after every poll.
#[derive(Clone)]
struct NotifyingExecutor {
    account: Arc<Account>,
    polled: Arc<Notify>,
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for NotifyingExecutor {
    fn execute(&self, task: F) {
        let polled = self.polled.clone();
        spawn::serving(self.account.clone(), async move {
            let mut task = pin!(task);
            poll_fn(|context| {
                let poll = task.as_mut().poll(context).map(drop);
                polled.notify_one();
                poll
            })
            .await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::TcpListener;

    /// Starts a pod that allows two streams per connection. Returns its address and a count of its
    /// connections.
    async fn start_pod() -> (SocketAddr, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, accepted) = (
            listener.local_addr().unwrap(),
            Arc::<AtomicUsize>::default(),
        );
        let count = accepted.clone();
        spawn::connection(async move {
            while let Ok((stream, _)) = listener.accept().await {
                count.fetch_add(1, Relaxed);
                let respond = async |_| Ok::<_, Failure>(http::Response::new(String::new()));
                let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .max_concurrent_streams(2)
                    .serve_connection(TokioIo::new(stream), hyper::service::service_fn(respond));
                spawn::connection(served.map(drop));
            }
        });
        (address, accepted)
    }

    /// More connections are opened at the stream limit, up to `MAX_CONNECTIONS_PER_POD`.
    #[tokio::test]
    async fn the_proxy_opens_a_bounded_number_of_extra_connections_at_a_pods_http2_stream_limit() {
        let (address, accepted) = start_pod().await;
        let connections = Connections::default();
        let pod = Peer {
            address,
            tls: None,
            hides_proxy_identity: false,
            timeout: Duration::ZERO,
        };
        let backends = crate::limits::shares::BackendLimits::default();
        let admit = || backends.admit("a");
        // Five concurrent requests share the handshakes, and so need only three connections.
        let burst = (0..5).map(|_| connections.charged_stream(pod, admit));
        let mut streams = futures::future::try_join_all(burst).await.unwrap();
        assert_eq!(accepted.load(Relaxed), 3);
        while let Ok(stream) = connections.charged_stream(pod, admit).await {
            streams.push(stream);
        }
        assert_eq!(streams.len(), 2 * MAX_CONNECTIONS_PER_POD);
        // A stream that is freed is reused, without another connection.
        streams.swap_remove(0);
        assert!(connections.charged_stream(pod, admit).await.is_ok());
        assert_eq!(accepted.load(Relaxed), MAX_CONNECTIONS_PER_POD);
    }
}
