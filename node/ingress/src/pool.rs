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
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::body::{self, Body, BoxError};
use crate::shares::{Account, Backends, MAX_BUFFER, size_of_headers};
use crate::socket::Socket;
use crate::spawn;

const TRIES: usize = 4;
/// A pod that was deleted a moment ago does not refuse; it is silent.
const CONNECT: Duration = Duration::from_secs(2);
const MAX_IDLE_PER_POD: usize = 256;
/// The kernel would grow it to megabytes, which stay filled while a client does not read.
const RECEIVE_BUFFER: usize = 256 << 10;

type Http1 = (http1::SendRequest<Body>, Arc<Account>);

#[derive(Default)]
pub(crate) struct Pool {
    idle: Mutex<HashMap<SocketAddr, Vec<Http1>>>,
    backends: Backends,
    shared: http2::Connections,
    turn: AtomicUsize,
}

/// A request's part of a connection to a pod, to be kept with the response's body.
pub(crate) struct Lease {
    pub account: Arc<Account>,
    _stream: Option<Arc<http2::Stream>>,
}

impl Pool {
    /// `pods` must not be empty.
    pub async fn send(
        self: &Arc<Self>,
        namespace: &str,
        pods: &[SocketAddr],
        mut request: Request<Body>,
    ) -> Result<(Response<Incoming>, Lease), BoxError> {
        // Scrambled, or Services that are requested in turn would each get only some of their pods.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) as u64;
        let first = (turn.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as usize;
        let mut failure: BoxError = "no endpoints".into();
        for pod in (first..first + TRIES).map(|index| pods[index % pods.len()]) {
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
                match self.http1(namespace, pod).await {
                    Ok((mut sender, account)) => {
                        let target = request
                            .uri()
                            .path_and_query()
                            .map_or(0, |it| it.as_str().len());
                        account.sent_head(target + size_of_headers(request.headers()), false);
                        let sent = sender.try_send_request(request).await;
                        self.release(pod, (sender, account.clone()));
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

    /// Closes the connections that are not in use, including those to pods that are gone.
    pub fn clear(&self) {
        self.idle.lock().clear();
        self.shared.clear();
    }

    async fn http1(&self, namespace: &str, pod: SocketAddr) -> Result<Http1, BoxError> {
        let open = |idle: &mut Vec<Http1>| {
            std::iter::from_fn(|| idle.pop())
                .find(|(sender, account)| sender.is_ready() && !account.end.is_cancelled())
        };
        if let Some(idle) = self.idle.lock().get_mut(&pod).and_then(open) {
            return Ok(idle);
        }
        let account = self.backends.admit(namespace)?;
        let socket = connect(pod, &account).await?;
        let mut builder = http1::Builder::new();
        let (sender, connection) = builder.max_buf_size(MAX_BUFFER).handshake(socket).await?;
        spawn::serving(account.clone(), connection.with_upgrades());
        Ok((sender, account))
    }

    /// Keeps the connection once its response has been read to the end.
    fn release(self: &Arc<Self>, pod: SocketAddr, (mut sender, account): Http1) {
        let pool = self.clone();
        spawn::connection(async move {
            if sender.ready().await.is_ok() && pool.backends.has_room_for_idle() {
                let mut idle = pool.idle.lock();
                let idle = idle.entry(pod).or_default();
                idle.extend((idle.len() < MAX_IDLE_PER_POD).then_some((sender, account)));
            }
        });
    }
}

async fn connect(pod: SocketAddr, account: &Arc<Account>) -> Result<TokioIo<Socket>, BoxError> {
    let stream = timeout(CONNECT, TcpStream::connect(pod)).await??;
    stream.set_nodelay(true)?;
    socket2::SockRef::from(&stream).set_recv_buffer_size(RECEIVE_BUFFER)?;
    Ok(TokioIo::new(Socket::new(stream, account.clone())))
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
