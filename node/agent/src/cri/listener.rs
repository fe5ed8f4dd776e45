//! Accepts connections to the CRI socket from root only, and limits the resources that they use.

use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_cri::budget::Budget;
use caravel_kubelet::cri::image_service_server::ImageServiceServer;
use caravel_kubelet::cri::runtime_service_server::RuntimeServiceServer;
use caravel_node_plugins::AuthorityRewriter;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service as _;

use super::CriServer;
use super::images::Images;
use super::service::CriRuntimeService;

/// The socket's path below the run directory. The socket has its own directory, so that a pod can
/// mount the directory and still find the new socket after the daemon has restarted.
const SOCKET: &str = "cri/cri.sock";
const MAX_CONNECTIONS: usize = 32;
/// The limit on concurrent calls for each connection. The client queues further calls.
const MAX_CALLS: u32 = 32;
const MAX_REQUEST_BYTES: usize = 256 << 10;
/// The send buffer of each event stream, in bytes.
const SEND_BUFFER: usize = 32 << 10;
/// A connection is pinged after this much idle time, and closed if the ping gets no response within the same time.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// The limit on calls that read from disk concurrently. It keeps CRI clients from taking the
/// threads that the daemon needs to run pods.
const MAX_READERS: usize = 2;

#[derive(Debug, thiserror::Error)]
#[error("cannot serve the CRI on {}: {source}", path.display())]
pub(super) struct ListenError {
    path: PathBuf,
    source: io::Error,
}

#[derive(Clone)]
struct Services {
    runtime: RuntimeServiceServer<CriRuntimeService>,
    images: ImageServiceServer<Images>,
}

pub(super) async fn serve(server: Arc<CriServer>) -> Result<(), ListenError> {
    let path = server.run_dir.join(SOCKET);
    let listener = caravel_host::blocking(|| server.socket.listen(&path));
    let listener = listener.map_err(|source| ListenError { path, source })?;
    let readers = Arc::new(Semaphore::new(MAX_READERS));
    let runtime =
        RuntimeServiceServer::new(CriRuntimeService::new(server.clone(), readers.clone()));
    let images = ImageServiceServer::new(Images::new(server, readers));
    let services = Services {
        runtime: runtime.max_decoding_message_size(MAX_REQUEST_BYTES),
        images: images.max_decoding_message_size(MAX_REQUEST_BYTES),
    };
    // The budget limits the memory of responses that clients have not read yet.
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
                    connections.spawn(connection(stream, services.clone(), budget));
                }
                Err(error) => {
                    tracing::warn!(%error, "accepting a CRI connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }
}

async fn connection(stream: UnixStream, services: Services, budget: Budget) {
    let service = service_fn(move |request| {
        let response = call(services.clone(), budget.clone(), request);
        // Most calls read files and encode responses of any size, so they run as blocking work.
        caravel_host::offload(async { Ok::<_, Infallible>(response.await) })
    });
    let served = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_CALLS)
        .max_send_buf_size(SEND_BUFFER)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        // Go's gRPC clients send the socket's path as `:authority`, which hyper would reject, so
        // `AuthorityRewriter` replaces that header.
        .serve_connection(TokioIo::new(AuthorityRewriter::new(stream)), service);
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
    // Refuse the CRI methods that this server does not serve.
    if let Some(refusal) = caravel_cri::refusal(path) {
        return refusal.into_http();
    }
    let is_stream = path.ends_with("/GetContainerEvents");
    // The services' error type is `Infallible`.
    let Ok(response) = if path.starts_with("/runtime.v1.ImageService/") {
        services.images.call(request).await
    } else {
        services.runtime.call(request).await
    };
    // Event streams are not buffered. Neither are errors, which have their gRPC status in the
    // headers.
    if is_stream || response.headers().contains_key(Status::GRPC_STATUS) {
        return response;
    }
    // The response is encoded now, so that its memory counts against the budget until the client has read it.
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
