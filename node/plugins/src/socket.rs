//! gRPC over Unix sockets, with a deadline for every call.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt as _;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request, Response, Status};

use crate::authority::AuthorityRewriter;

/// A plugin's message is truncated to this many characters, to fit into an event.
const MAX_MESSAGE_CHARS: usize = 900;

/// Returns a channel that connects at the first call, and reconnects after the plugin restarts.
pub(crate) fn channel(path: &Path) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", path.display()));
    Ok(endpoint?.connect_lazy())
}

/// A failed call, formatted like the errors of Go's gRPC.
#[derive(Debug, thiserror::Error)]
#[error("rpc error: code = {:?} desc = {}", .0.code(), truncate(.0.message()))]
pub struct RpcError(#[from] Status);

impl RpcError {
    pub(crate) fn code(&self) -> Code {
        self.0.code()
    }

    /// Whether the operation has definitely failed. Otherwise it may have succeeded, or may still
    /// be running.
    pub(crate) fn is_final(&self) -> bool {
        use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
        let transient = [
            Aborted,
            Cancelled,
            DeadlineExceeded,
            ResourceExhausted,
            Unavailable,
        ];
        let is_transport = std::error::Error::source(&self.0).is_some();
        !is_transport && !transient.contains(&self.code())
    }
}

fn truncate(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

/// Calls `method` with a deadline, which is also sent to the plugin.
pub(crate) async fn call<Q, A, F: Future<Output = Result<Response<A>, Status>>>(
    limit: Duration,
    message: Q,
    method: impl FnOnce(Request<Q>) -> F,
) -> Result<A, RpcError> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    let timed_out =
        || Status::deadline_exceeded(format!("no response within {} s", limit.as_secs()));
    let started = tokio::time::Instant::now();
    match tokio::time::timeout(limit, Box::pin(method(request))).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if started.elapsed() < limit => Err(status.into()),
        // An error after the deadline counts as a timeout too.
        _ => Err(timed_out().into()),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot serve plugins on {}: {source}", path.display())]
pub(crate) struct ServeError {
    path: PathBuf,
    source: io::Error,
}

/// Serves `routes` on a new socket at `path`, which replaces any existing one.
pub(crate) async fn serve(path: PathBuf, routes: Routes) -> Result<(), ServeError> {
    let served = async {
        tokio::fs::create_dir_all(path.parent().unwrap_or(&path)).await?;
        let _ = tokio::fs::remove_file(&path).await;
        let incoming = UnixListenerStream::new(UnixListener::bind(&path)?);
        // Go clients send the socket's path as `:authority`, which `h2` rejects, so that header is
        // rewritten.
        let incoming = incoming.map(|accepted| accepted.map(AuthorityRewriter::new));
        let server = Server::builder().add_routes(routes);
        server
            .serve_with_incoming(incoming)
            .await
            .map_err(io::Error::other)
    };
    let result = served.await;
    result.map_err(|source| ServeError { path, source })
}
