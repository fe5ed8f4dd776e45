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

/// A connection that may still be opening. Requests that arrive during the handshake wait for it,
/// instead of opening more connections.
type Opening = Shared<BoxFuture<'static, Result<Arc<Connection>, Failure>>>;

/// The connections to each pod, with the time at which the first was opened.
#[derive(Default)]
pub(super) struct Connections(Mutex<HashMap<Key, (Vec<Opening>, Instant)>>);

struct Connection {
    sender: SendRequest<Body>,
    streams: Arc<Streams>,
    account: Arc<Account>,
}

struct Streams {
    open: AtomicUsize,
    /// The pod's `SETTINGS_MAX_CONCURRENT_STREAMS`.
    limit: AtomicUsize,
}

/// A guard that counts as an open stream. The request's and the response's body both hold it.
pub(super) struct Stream {
    streams: Arc<Streams>,
    pub account: Arc<Account>,
    /// The memory that is charged to the account for this stream.
    charge: Option<Charge>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.streams.open.fetch_sub(1, Relaxed);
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
        let (mut sender, stream) = self.stream(pod, admit).await?;
        // The connection must not count as stalled before this request's timeout.
        stream.account.stall_limit.extend_for(pod.timeout);
        let stream = Arc::new(stream);
        let sent = sender.try_send_request(
            take_request(request)?.map(|body| body::holding(body, stream.clone())),
        );
        let response = sent.await.map_err(|mut error| {
            *request = request.take().or(error.take_message());
            Failure::http(pod.address, error.into_error())
        })?;
        Ok((response, stream))
    }

    async fn stream(
        &self,
        pod: Peer<'_>,
        admit: impl Fn() -> Result<Arc<Account>, Full>,
    ) -> Result<(SendRequest<Body>, Stream), Failure> {
        let (sender, mut stream) = self.free_stream(pod, admit).await?;
        stream.charge = Some(stream.account.charge(BACKEND_COST)?);
        Ok((sender, stream))
    }

    async fn free_stream(
        &self,
        pod: Peer<'_>,
        admit: impl Fn() -> Result<Arc<Account>, Full>,
    ) -> Result<(SendRequest<Body>, Stream), Failure> {
        loop {
            let opening = {
                let mut pods = self.0.lock();
                let (connections, _) = pods
                    .entry(pod.key())
                    .or_insert_with(|| (Vec::new(), Instant::now()));
                connections.retain(|opening| match opening.peek() {
                    Some(Ok(connection)) => {
                        !connection.sender.is_closed()
                            && !connection.account.close_token.is_cancelled()
                    }
                    Some(Err(_)) => false,
                    None => true,
                });
                let mut open = connections
                    .iter()
                    .filter_map(|opening| opening.peek()?.as_ref().ok());
                if let Some(stream) = open.find_map(|connection| connection.stream()) {
                    return Ok(stream);
                }
                match connections.last().filter(|last| last.peek().is_none()) {
                    Some(opening) => opening.clone(),
                    None if connections.len() >= MAX_CONNECTIONS_PER_POD => {
                        return Err(Failure::StreamLimit(pod.address));
                    }
                    None => {
                        let opening = connect(pod.address, pod.tls.cloned(), admit()?);
                        let opening = opening.boxed().shared();
                        connections.push(opening.clone());
                        opening
                    }
                }
            };
            let connection = opening.await?;
            if let Some(stream) = connection.stream() {
                return Ok(stream);
            }
        }
    }

    /// Retires old connections. Each closes after its last stream.
    pub fn sweep(&self) {
        self.0
            .lock()
            .retain(|_, (_, since)| since.elapsed() < LIFETIME);
    }
}

impl Connection {
    fn stream(&self) -> Option<(SendRequest<Body>, Stream)> {
        let limit = self.streams.limit.load(Relaxed).min(MAX_STREAMS);
        let one_more = |open| (open < limit).then_some(open + 1);
        self.streams
            .open
            .try_update(Relaxed, Relaxed, one_more)
            .ok()?;
        let stream = Stream {
            streams: self.streams.clone(),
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
    let tasks = Tasks {
        polled: Arc::default(),
        account: account.clone(),
    };
    let mut builder = Builder::new(tasks.clone());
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
    let stream = pod.connect(Some(b"h2"), &account).await?;
    let (sender, mut connection) = builder
        .handshake(hyper_util::rt::TokioIo::new(stream))
        .await
        .map_err(|error| Failure::http(address, error))?;
    // The limit was set to 0 above, and stays so until the pod's SETTINGS frame arrives.
    while connection.current_max_send_streams() == 0 {
        tokio::select! {
            _ = &mut connection => return Err(Failure::NoHttp2(address)),
            () = tasks.polled.notified() => {}
        }
    }
    let streams = Arc::new(Streams {
        open: AtomicUsize::new(0),
        limit: connection.current_max_send_streams().into(),
    });
    let updated = streams.clone();
    // Drive the connection in a task that stops when the account's `close_token` is cancelled.
    spawn::serving(
        account.clone(),
        poll_fn(move |context| {
            let limit = connection.current_max_send_streams();
            updated.limit.store(limit, Relaxed);
            Pin::new(&mut connection).poll(context).map(drop)
        }),
    );
    Ok(Arc::new(Connection {
        sender,
        streams,
        account,
    }))
}

/// The executor for one connection's hyper tasks. hyper does not signal the arrival of SETTINGS, so
/// the executor notifies `polled` after every poll.
#[derive(Clone)]
struct Tasks {
    account: Arc<Account>,
    polled: Arc<Notify>,
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Tasks {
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
    async fn pod() -> (SocketAddr, Arc<AtomicUsize>) {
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
        let ((address, accepted), connections) = (pod().await, Connections::default());
        let pod = Peer {
            address,
            tls: None,
            hides_proxy_identity: false,
            timeout: Duration::ZERO,
        };
        let backends = crate::limits::shares::BackendLimits::default();
        let admit = || backends.admit("a");
        let burst = (0..5).map(|_| connections.stream(pod, admit));
        let mut streams = futures::future::try_join_all(burst).await.unwrap();
        assert_eq!(accepted.load(Relaxed), 3);
        while let Ok(stream) = connections.stream(pod, admit).await {
            streams.push(stream);
        }
        assert_eq!(streams.len(), 2 * MAX_CONNECTIONS_PER_POD);
        streams.swap_remove(0);
        assert!(connections.stream(pod, admit).await.is_ok());
        assert_eq!(accepted.load(Relaxed), MAX_CONNECTIONS_PER_POD);
    }
}
