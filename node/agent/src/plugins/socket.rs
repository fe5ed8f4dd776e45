//! gRPC over Unix sockets, with a deadline for every call.

use std::path::Path;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request, Response, Status};

use super::authority::Rewritten;

/// Of a plugin's message, in an event.
const MAX_MESSAGE: usize = 900;

/// Connects at the first call, and again after the plugin has restarted.
pub(crate) fn channel(path: &Path) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", path.display()));
    Ok(endpoint.map_err(|it| it.to_string())?.connect_lazy())
}

/// A failed call, worded as Go's gRPC words it.
#[derive(Debug, thiserror::Error)]
#[error("rpc error: code = {code:?} desc = {message}")]
pub(crate) struct Failure {
    pub code: Code,
    message: String,
    is_transport: bool,
}

impl Failure {
    /// False if the operation may have happened, or may still be under way.
    pub fn is_final(&self) -> bool {
        use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
        let open = [
            Aborted,
            Cancelled,
            DeadlineExceeded,
            ResourceExhausted,
            Unavailable,
        ];
        !self.is_transport && !open.contains(&self.code)
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self {
            code: status.code(),
            message: status.message().chars().take(MAX_MESSAGE).collect(),
            is_transport: std::error::Error::source(&status).is_some(),
        }
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        failure.to_string()
    }
}

/// The plugin is told the deadline too.
pub(crate) async fn call<Q, A, F: Future<Output = Result<Response<A>, Status>>>(
    limit: Duration,
    message: Q,
    method: impl FnOnce(Request<Q>) -> F,
) -> Result<A, Failure> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    let late = || Status::deadline_exceeded(format!("no answer within {} s", limit.as_secs()));
    let started = tokio::time::Instant::now();
    match tokio::time::timeout(limit, Box::pin(method(request))).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) if started.elapsed() < limit => Err(status.into()),
        _ => Err(late().into()),
    }
}

/// Replaces the socket at `path` and serves it. A failure is logged: the node runs pods without it.
pub(crate) async fn serve(path: &Path, routes: Routes) {
    let served = async {
        tokio::fs::create_dir_all(path.parent().unwrap_or(path)).await?;
        let _ = tokio::fs::remove_file(path).await;
        let incoming = UnixListenerStream::new(UnixListener::bind(path)?);
        let incoming = incoming.map(|it| it.map(Rewritten::new));
        let server = Server::builder().add_routes(routes);
        anyhow::Ok(server.serve_with_incoming(incoming).await?)
    };
    if let Err(error) = served.await {
        tracing::error!(%error, socket = %path.display(), "cannot serve plugins");
    }
}
