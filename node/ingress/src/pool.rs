//! Connections to pods. A request goes to another pod if it was not sent, or if it is safe to repeat and got no response.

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
use crate::spawn;
pub(crate) use http2::Stream;

const TRIES: usize = 4;
/// A pod that was deleted a moment ago does not refuse; it is silent.
const CONNECT: Duration = Duration::from_secs(2);
const MAX_IDLE_PER_POD: usize = 256;

#[derive(Default)]
pub(crate) struct Pool {
    idle: Mutex<HashMap<SocketAddr, Vec<http1::SendRequest<Body>>>>,
    shared: http2::Connections,
    turn: AtomicUsize,
}

impl Pool {
    /// `pods` must not be empty. A response over HTTP/2 has an `Arc<Stream>` among its extensions, to be kept with its body.
    pub async fn send(
        self: &Arc<Self>,
        pods: &[SocketAddr],
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, BoxError> {
        // Scrambled, or Services that are requested in turn would each get only some of their pods.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed) as u64;
        let first = (turn.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as usize;
        let mut failure: BoxError = "no endpoints".into();
        for pod in (first..first + TRIES).map(|index| pods[index % pods.len()]) {
            let copy = repeatable(&request);
            let sent = if request.version() == http::Version::HTTP_2 {
                match self.shared.stream(pod).await {
                    Ok((mut sender, stream)) => {
                        let stream = Arc::new(stream);
                        let request = request.map(|body| body::holding(body, stream.clone()));
                        let mut sent = sender.try_send_request(request).await;
                        if let Ok(response) = &mut sent {
                            response.extensions_mut().insert(stream);
                        }
                        sent
                    }
                    Err(error) => {
                        failure = error;
                        continue;
                    }
                }
            } else {
                match self.http1(pod).await {
                    Ok(mut sender) => {
                        let sent = sender.try_send_request(request).await;
                        self.release(pod, sender);
                        sent
                    }
                    Err(error) => {
                        failure = error;
                        continue;
                    }
                }
            };
            let mut error = match sent {
                Ok(response) => return Ok(response),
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

    async fn http1(&self, pod: SocketAddr) -> Result<http1::SendRequest<Body>, BoxError> {
        let open = |idle: &mut Vec<_>| {
            std::iter::from_fn(|| idle.pop()).find(http1::SendRequest::is_ready)
        };
        if let Some(sender) = self.idle.lock().get_mut(&pod).and_then(open) {
            return Ok(sender);
        }
        let (sender, connection) = http1::handshake(connect(pod).await?).await?;
        spawn::connection(async move { _ = connection.with_upgrades().await });
        Ok(sender)
    }

    /// Keeps the connection once its response has been read to the end.
    fn release(self: &Arc<Self>, pod: SocketAddr, mut sender: http1::SendRequest<Body>) {
        let pool = self.clone();
        spawn::connection(async move {
            if sender.ready().await.is_ok() {
                let mut idle = pool.idle.lock();
                let idle = idle.entry(pod).or_default();
                idle.extend((idle.len() < MAX_IDLE_PER_POD).then_some(sender));
            }
        });
    }
}

async fn connect(pod: SocketAddr) -> Result<TokioIo<TcpStream>, BoxError> {
    let stream = timeout(CONNECT, TcpStream::connect(pod)).await??;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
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
