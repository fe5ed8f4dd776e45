//! The single-use URLs that `Exec`, `Attach` and `PortForward` return, such as
//! `http://127.0.0.1:40123/exec/<64 random hex digits>`.
//!
//! 1. `Urls::offer` opens a new loopback port, and returns the URL.
//! 2. `serve_once` accepts connections on that port. A wrong path gets 404.
//! 3. The first request with the right path is upgraded to the stream.
//!
//! The port closes when its URL is used or expires, so an idle node listens on no port.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use caravel_kubelet::cri::StreamUrl;
use caravel_node_server::{Body, text};
use futures::StreamExt as _;
use futures::future::abortable;
use futures::stream::FuturesUnordered;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tonic::Status;

/// The limit on unused URLs and open sessions together.
const MAX_STREAMS: usize = 128;
/// How long an unused URL is valid, as in containerd.
const LIFETIME: Duration = Duration::from_secs(60);
/// The limit on connections to one URL's port that have not sent a request yet. Any local user can
/// open such connections. At the limit, a new connection is therefore not refused, and the oldest
/// one is closed instead.
const MAX_WAITING: usize = 16;
/// How long a connection may take to send its request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Urls {
    permits: Arc<Semaphore>,
    listeners: Mutex<JoinSet<()>>,
}

impl Default for Urls {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(MAX_STREAMS)),
            listeners: Mutex::default(),
        }
    }
}

impl Urls {
    /// Creates a URL. `upgrade` receives the first request for that URL, and a permit that it must
    /// hold until the session is over.
    pub fn offer(
        &self,
        verb: &str,
        upgrade: impl FnOnce(Request<Incoming>, OwnedSemaphorePermit) -> Response<Body> + Send + 'static,
    ) -> Result<StreamUrl, Status> {
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "{MAX_STREAMS} streams are open or waiting for their clients"
            ))
        })?;
        let failed = |error| Status::internal(format!("listen on 127.0.0.1: {error}"));
        let listener = listen().map_err(failed)?;
        let path = format!(
            "/{verb}/{}",
            hex::encode(caravel_host::random::value::<[u8; 32]>())
        );
        let url = format!("http://{}{path}", listener.local_addr().map_err(failed)?);
        let mut listeners = self.listeners.lock();
        // Remove the finished tasks of earlier URLs from the set.
        while listeners.try_join_next().is_some() {}
        listeners.spawn(serve_once(listener, path, |request| {
            upgrade(request, permit)
        }));
        Ok(StreamUrl { url })
    }
}

fn listen() -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    // Network plugins set the sysctl `route_localnet`, with which pods and other hosts on the LAN
    // can send to 127.0.0.1 (CVE-2020-8558). Binding to the loopback device keeps them out.
    socket.bind_device(Some(b"lo"))?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    socket.listen(16)
}

/// Serves `listener` until a request for `path` arrives or the URL expires. That request is passed
/// to `upgrade`.
async fn serve_once(
    listener: TcpListener,
    path: String,
    upgrade: impl FnOnce(Request<Incoming>) -> Response<Body>,
) {
    // Compare digests, so that timing does not leak the secret path.
    let path_digest = Sha256::digest(path);
    // The first request for `path` takes `upgrade` out of the `Option`, so a second one gets 404.
    let upgrade = Mutex::new(Some(upgrade));
    let used = Notify::new();
    let service = service_fn(|request: Request<Incoming>| {
        let is_wanted = Sha256::digest(request.uri().path()) == path_digest;
        let response = match upgrade.lock().take_if(|_| is_wanted) {
            Some(upgrade) => {
                used.notify_one();
                upgrade(request)
            }
            None => text(StatusCode::NOT_FOUND, "404 page not found\n"),
        };
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(16 << 10);
    let mut connections = FuturesUnordered::new();
    // These are the handles that close the connections, oldest first.
    let mut by_age = VecDeque::new();
    let mut expiry = std::pin::pin!(tokio::time::sleep(LIFETIME));
    loop {
        tokio::select! {
            // A request that has arrived is served before its connection can be displaced.
            biased;
            () = &mut expiry => return,
            () = used.notified() => break,
            Some(_) = connections.next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => {
                    let _ = stream.set_nodelay(true);
                    let connection = http.serve_connection(TokioIo::new(stream), service);
                    let (connection, handle) = abortable(connection.with_upgrades());
                    connections.push(connection);
                    by_age.push_back(handle);
                    if by_age.len() > MAX_WAITING && let Some(oldest) = by_age.pop_front() {
                        oldest.abort();
                    }
                }
                Err(error) => return tracing::warn!(%error, "accepting a CRI client's stream"),
            },
        }
    }
    drop(listener);
    // Keep polling the connections until the response has been written.
    let _ = tokio::time::timeout(HEADER_TIMEOUT, connections.count()).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    fn offer(urls: &Urls) -> Result<StreamUrl, Status> {
        urls.offer("exec", |_, _| text(StatusCode::OK, ""))
    }

    async fn status_of(url: &str) -> io::Result<String> {
        let (address, path) = url.trim_start_matches("http://").split_once('/').unwrap();
        status_on(caravel_host::net::connect(address).await?, path).await
    }

    async fn status_on(mut stream: TcpStream, path: &str) -> io::Result<String> {
        let request = format!("GET /{path} HTTP/1.1\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut line = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut line).await?;
        Ok(String::from_utf8_lossy(&line["HTTP/1.1 ".len()..]).into_owned())
    }

    #[tokio::test]
    async fn a_streaming_url_works_once_and_a_wrong_guess_does_not_use_it_up() {
        let urls = Urls::default();
        let url = offer(&urls).unwrap().url;
        assert_eq!(status_of(&url[..url.len() - 1]).await.unwrap(), "404");
        assert_eq!(status_of(&url).await.unwrap(), "200");
        assert_ne!(status_of(&url).await.unwrap_or_default(), "200");
    }

    #[tokio::test]
    async fn the_oldest_idle_connection_is_closed_at_the_limit() {
        let urls = Urls::default();
        let url = offer(&urls).unwrap().url;
        let (address, path) = url.trim_start_matches("http://").split_once('/').unwrap();
        let mut idle = Vec::new();
        for _ in 0..=MAX_WAITING {
            idle.push(caravel_host::net::connect(address).await.unwrap());
        }
        // The oldest connection was closed, and the second oldest can still use the URL.
        assert_eq!(idle.remove(0).read(&mut [0]).await.unwrap(), 0);
        assert_eq!(status_on(idle.remove(0), path).await.unwrap(), "200");
    }

    #[tokio::test(start_paused = true)]
    async fn streaming_urls_are_bounded_and_expire() {
        let urls = Urls::default();
        let offered = Vec::from_iter(std::iter::from_fn(|| offer(&urls).ok()));
        assert_eq!(offered.len(), MAX_STREAMS);
        tokio::time::sleep(LIFETIME + Duration::from_secs(1)).await;
        assert_eq!(urls.permits.available_permits(), MAX_STREAMS);
    }
}
