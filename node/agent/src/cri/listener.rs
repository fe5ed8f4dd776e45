//! Accepts root's connections to the CRI socket, and bounds what they hold.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_cri::budget::Budget;
use caravel_cri::events::Feed;
use caravel_kubelet::cri::image_service_server::ImageServiceServer;
use caravel_kubelet::cri::runtime_service_server::RuntimeServiceServer;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;

use super::images::Images;
use super::service::Containers;
use crate::context::NodeContext;
use crate::plugins::authority::Rewritten;
use crate::pressure::image_collection::Collector;
use crate::spawn;

/// Below the run directory. It has a directory to itself, which a pod can mount to see the socket of a restarted daemon.
const SOCKET: &str = "cri/cri.sock";
const MAX_CONNECTIONS: usize = 32;
/// Of one connection. A client queues the others.
const MAX_CALLS: u32 = 32;
const MAX_REQUEST: usize = 256 << 10;
/// Of one stream of events.
const SEND_BUFFER: usize = 32 << 10;
/// A connection is pinged after this much silence, and closed if it then stays silent as long.
const PING: Duration = Duration::from_secs(60);

/// The agent runs again in this process after a certificate renewal or an address change. Pods that mount the socket's file keep it.
static BOUND: Mutex<Option<(PathBuf, net::UnixListener)>> = Mutex::new(None);

#[derive(Clone)]
struct Services {
    runtime: RuntimeServiceServer<Containers>,
    images: ImageServiceServer<Images>,
}

/// A failure is logged: the node runs pods without the socket.
pub(crate) async fn serve(context: Arc<NodeContext>, feed: Feed, collector: Arc<Collector>) {
    let path = context.config.run_dir.join(SOCKET);
    let listener = match caravel_host::blocking(|| listen(&path)) {
        Ok(listener) => listener,
        Err(error) => {
            return tracing::error!(%error, socket = %path.display(), "cannot serve the CRI");
        }
    };
    let runtime = RuntimeServiceServer::new(Containers::new(context.clone(), feed));
    let images = ImageServiceServer::new(Images::new(context, collector));
    let services = Services {
        runtime: runtime.max_decoding_message_size(MAX_REQUEST),
        images: images.max_decoding_message_size(MAX_REQUEST),
    };
    let budget = Budget::default();
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) if !stream.peer_cred().is_ok_and(|peer| peer.uid() == 0) => {
                    tracing::debug!("CRI connection closed: its client is not root");
                }
                Ok(_) if connections.len() >= MAX_CONNECTIONS => {
                    tracing::warn!("CRI connection closed: {MAX_CONNECTIONS} are open already");
                }
                Ok((stream, _)) => {
                    let budget = budget.for_another_connection();
                    spawn::step(&mut connections, connection(stream, services.clone(), budget));
                }
                Err(error) => {
                    tracing::warn!(%error, "accepting a CRI connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    let mut bound = BOUND.lock();
    let listener = match bound.take() {
        Some((earlier, listener)) if earlier == path && path.exists() => listener,
        _ => bind(path)?,
    };
    *bound = Some((path.to_owned(), listener.try_clone()?));
    UnixListener::from_std(listener)
}

fn bind(path: &Path) -> io::Result<net::UnixListener> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, Permissions::from_mode(0o700))?;
    // A `hostPath` volume may have put a directory there.
    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
    let listener = net::UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn connection(stream: UnixStream, services: Services, budget: Budget) {
    let service = service_fn(move |request| {
        let response = call(services.clone(), budget.clone(), request);
        // Most calls read files, and encode responses of any size.
        caravel_host::offload(async { Ok::<_, Infallible>(response.await) })
    });
    let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_CALLS)
        .max_send_buf_size(SEND_BUFFER)
        .keep_alive_interval(PING)
        .keep_alive_timeout(PING)
        .serve_connection(TokioIo::new(Rewritten::new(stream)), service);
    if let Err(error) = served.await {
        tracing::debug!(%error, "CRI connection");
    }
}

async fn call(
    mut services: Services,
    budget: Budget,
    request: Request<Incoming>,
) -> Response<Body> {
    let path = request.uri().path();
    if let Some(refusal) = caravel_cri::refusal(path) {
        return refusal.into_http();
    }
    let is_stream = path.ends_with("/GetContainerEvents");
    let Ok(response) = if path.starts_with("/runtime.v1.ImageService/") {
        services.images.call(request).await
    } else {
        services.runtime.call(request).await
    };
    if is_stream || response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    // Encoded now, so that it is counted while the client does not read.
    let (head, body) = response.into_parts();
    let collected = match body.collect().await {
        Ok(collected) => collected,
        Err(status) => return status.into_http(),
    };
    let trailers = collected.trailers().cloned();
    let Some(bytes) = budget.hold(collected.to_bytes()) else {
        let why = "the response is too large, or clients have left too many responses unread";
        return Status::resource_exhausted(why).into_http();
    };
    let body = Full::new(bytes).with_trailers(std::future::ready(trailers.map(Ok)));
    Response::from_parts(head, Body::new(body))
}
