//! Connections to pods. A request goes to another pod if it was not sent, or if it is safe to repeat and got no response.
//!
//! They count for the namespace of the Ingress, so a backend that hangs takes no connections from the others.

mod http2;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::{Request, Response};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};

use crate::backend_tls::BackendTls;
use crate::body::{self, Body, BoxError};
use crate::busy::{OpenRequest, OpenRequests};
use crate::shares::{Account, Backends, MAX_BUFFER, size_of_headers};
use crate::socket::Socket;
use crate::spawn;

const TRIES: usize = 4;
/// A pod that was deleted a moment ago does not refuse; it is silent.
const CONNECT: Duration = Duration::from_secs(2);
const HANDSHAKE: Duration = Duration::from_secs(10);
const MAX_IDLE_PER_POD: usize = 256;
/// A request that cannot be repeated takes no connection that has been idle for longer: the pod may be closing it.
const FRESH: Duration = Duration::from_millis(900);
/// Of a response.
const MAX_HEADERS: usize = 400;
/// The kernel would grow it to megabytes, which stay filled while a client does not read.
const RECEIVE_BUFFER: usize = 256 << 10;

/// A pod's address, and the ID of the TLS settings with which it was reached.
type Key = (SocketAddr, Option<u64>);

#[derive(Clone, Copy)]
struct Peer<'a> {
    address: SocketAddr,
    tls: Option<&'a BackendTls>,
    is_anonymous: bool,
}

/// An extension of an HTTP/1.1 request: a new connection for it does not count as the proxy's for NetworkPolicies.
#[derive(Clone, Copy)]
pub(crate) struct Anonymous;

impl Peer<'_> {
    fn key(&self) -> Key {
        (self.address, self.tls.map(|tls| tls.id))
    }
}

pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

type Http1 = (http1::SendRequest<Body>, Arc<Account>);

#[derive(Default)]
pub(crate) struct Pool {
    pub requests: OpenRequests,
    idle: Mutex<HashMap<Key, Vec<(Http1, Instant)>>>,
    backends: Backends,
    shared: http2::Connections,
    turn: AtomicUsize,
}

/// A request's part of a connection to a pod, to be kept with the response's body.
pub(crate) struct Lease {
    pub account: Arc<Account>,
    _stream: Option<Arc<http2::Stream>>,
    _open: OpenRequest,
}

impl Pool {
    pub async fn send(
        self: &Arc<Self>,
        namespace: &str,
        pods: &[SocketAddr],
        tls: Option<&BackendTls>,
        mut request: Request<Body>,
    ) -> Result<(Response<Incoming>, Lease), BoxError> {
        if tls.is_some() && request.version() == http::Version::HTTP_2 {
            let mut uri = request.uri().clone().into_parts();
            uri.scheme = Some(http::uri::Scheme::HTTPS);
            *request.uri_mut() = http::Uri::from_parts(uri)?;
        }
        let mut failure: BoxError = "no endpoints".into();
        let is_anonymous = request.extensions().get::<Anonymous>().is_some();
        for mut pod in self.candidates(pods, tls) {
            pod.is_anonymous = is_anonymous;
            let open = self.requests.begin(pod.address.ip());
            let copy = repeatable(&request);
            let (sent, account, stream) = if request.version() == http::Version::HTTP_2 {
                match self
                    .shared
                    .stream(pod, || self.backends.admit(namespace))
                    .await
                {
                    Ok((mut sender, stream)) => {
                        let stream = Arc::new(stream);
                        let request = request.map(|body| body::holding(body, stream.clone()));
                        let sent = sender.try_send_request(request).await;
                        (sent, stream.account.clone(), Some(stream))
                    }
                    Err(error) => {
                        failure = error;
                        continue;
                    }
                }
            } else {
                match self.http1(namespace, pod, copy.is_some()).await {
                    Ok((mut sender, account)) => {
                        let target = request
                            .uri()
                            .path_and_query()
                            .map_or(0, |it| it.as_str().len());
                        account.sent_head(target + size_of_headers(request.headers()), false);
                        let sent = sender.try_send_request(request).await;
                        self.release(pod.key(), (sender, account.clone()));
                        (sent, account, None)
                    }
                    Err(error) => {
                        failure = error;
                        continue;
                    }
                }
            };
            let mut error = match sent {
                Ok(response) => {
                    account.parsed();
                    return Ok((
                        response,
                        Lease {
                            account,
                            _stream: stream,
                            _open: open,
                        },
                    ));
                }
                Err(error) => error,
            };
            let again = error.take_message().or(copy);
            failure = error.into_error().into();
            let Some(again) = again else { break };
            request = again;
        }
        Err(failure)
    }

    /// A connection that is not HTTP, and is not shared.
    pub async fn open(
        &self,
        namespace: &str,
        pods: &[SocketAddr],
        tls: Option<&BackendTls>,
    ) -> Result<(Box<dyn Io>, Lease), BoxError> {
        let account = self.backends.admit(namespace)?;
        let mut failure: BoxError = "no endpoints".into();
        for pod in self.candidates(pods, tls) {
            match connect(pod, None, &account).await {
                Ok(stream) => {
                    let lease = Lease {
                        account,
                        _stream: None,
                        _open: self.requests.begin(pod.address.ip()),
                    };
                    return Ok((stream, lease));
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    fn candidates<'a>(
        &self,
        pods: &'a [SocketAddr],
        tls: Option<&'a BackendTls>,
    ) -> impl Iterator<Item = Peer<'a>> + use<'a> {
        // Scrambled, or Services that are requested in turn would each get only some of their pods.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) as u64;
        let first = (turn.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as usize;
        (first..first + TRIES).filter_map(move |index| {
            let address = pods[index.checked_rem(pods.len())?];
            Some(Peer {
                address,
                tls,
                is_anonymous: false,
            })
        })
    }

    /// Closes the connections that are not in use, including those to pods that are gone.
    pub fn clear(&self) {
        self.idle.lock().clear();
        self.shared.clear();
    }

    async fn http1(
        &self,
        namespace: &str,
        pod: Peer<'_>,
        is_repeatable: bool,
    ) -> Result<Http1, BoxError> {
        let is_safe = |(_, since): &mut (Http1, Instant)| is_repeatable || since.elapsed() < FRESH;
        let open = |idle: &mut Vec<(Http1, Instant)>| {
            std::iter::from_fn(|| Some(idle.pop_if(is_safe)?.0))
                .find(|(sender, account)| sender.is_ready() && !account.end.is_cancelled())
        };
        if let Some(idle) = self.idle.lock().get_mut(&pod.key()).and_then(open) {
            return Ok(idle);
        }
        let account = self.backends.admit(namespace)?;
        let socket = TokioIo::new(connect(pod, Some(b"http/1.1"), &account).await?);
        let mut builder = http1::Builder::new();
        (builder.title_case_headers(true))
            .max_headers(MAX_HEADERS)
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .ignore_invalid_headers_in_responses(true);
        let (sender, connection) = builder.max_buf_size(MAX_BUFFER).handshake(socket).await?;
        spawn::serving(account.clone(), connection.with_upgrades());
        Ok((sender, account))
    }

    /// Keeps the connection once its response has been read to the end.
    fn release(self: &Arc<Self>, pod: Key, (mut sender, account): Http1) {
        // A short response has been read with its head.
        if sender.is_ready() {
            return self.keep(pod, (sender, account));
        }
        let pool = self.clone();
        spawn::connection(async move {
            if sender.ready().await.is_ok() {
                pool.keep(pod, (sender, account));
            }
        });
    }

    fn keep(&self, pod: Key, connection: Http1) {
        if self.backends.has_room_for_idle() {
            let mut idle = self.idle.lock();
            let idle = idle.entry(pod).or_default();
            if idle.len() == MAX_IDLE_PER_POD {
                idle.remove(0);
            }
            idle.push((connection, Instant::now()));
        }
    }
}

/// `protocol` is offered by ALPN.
async fn connect(
    pod: Peer<'_>,
    protocol: Option<&[u8]>,
    account: &Arc<Account>,
) -> Result<Box<dyn Io>, BoxError> {
    let stream = if pod.is_anonymous {
        timeout(CONNECT, TcpStream::connect(pod.address)).await??
    } else {
        timeout(CONNECT, identified(pod.address)?.connect(pod.address)).await??
    };
    stream.set_nodelay(true)?;
    socket2::SockRef::from(&stream).set_recv_buffer_size(RECEIVE_BUFFER)?;
    let socket = Socket::new(stream, account.clone());
    let Some(tls) = pod.tls else {
        return Ok(Box::new(socket));
    };
    Ok(Box::new(
        timeout(HANDSHAKE, Box::pin(tls.connect(socket, protocol))).await??,
    ))
}

/// A socket by which NetworkPolicies know the proxy.
fn identified(to: SocketAddr) -> std::io::Result<TcpSocket> {
    let ttl = caravel_net::ingress_identity::TTL.into();
    if to.is_ipv4() {
        let socket = TcpSocket::new_v4()?;
        socket2::SockRef::from(&socket).set_ttl_v4(ttl)?;
        Ok(socket)
    } else {
        let socket = TcpSocket::new_v6()?;
        socket2::SockRef::from(&socket).set_unicast_hops_v6(ttl)?;
        Ok(socket)
    }
}

fn repeatable(request: &Request<Body>) -> Option<Request<Body>> {
    (request.method().is_safe() && request.body().is_end_stream()).then(|| {
        let mut copy = Request::new(body::text(""));
        *copy.method_mut() = request.method().clone();
        *copy.uri_mut() = request.uri().clone();
        *copy.version_mut() = request.version();
        *copy.headers_mut() = request.headers().clone();
        copy
    })
}

#[cfg(test)]
impl Pool {
    pub fn new(backends: Backends) -> Self {
        Self {
            backends,
            ..Self::default()
        }
    }
}
