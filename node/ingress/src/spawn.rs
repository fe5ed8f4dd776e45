//! Starts this crate's tasks. Most tasks serve a client connection, an HTTP/2 stream or a backend
//! connection, and exit when that connection closes. A few long-lived tasks watch the cluster and
//! report load.

use std::pin::pin;
use std::sync::Arc;

use crate::limits::shares::Account;
use crate::server::wakes::poll_when_woken;

/// Spawns a detached task that belongs to a connection.
pub(crate) fn connection(work: impl Future<Output = ()> + Send + 'static) {
    drop(caravel_host::spawn(work));
}

/// Like [`connection`], on a worker's runtime.
pub(crate) fn on(
    runtime: &tokio::runtime::Handle,
    work: impl Future<Output = ()> + Send + 'static,
) {
    drop(runtime.spawn(work));
}

/// Like [`connection`], but the task also stops when its connection must close, for example to free
/// memory for another client. `account` tracks that connection's memory, and signals the close.
pub(crate) fn serving(account: Arc<Account>, work: impl Future + Send + 'static) {
    // The future is boxed, or the task would store it twice.
    let work = Box::pin(work);
    connection(async move {
        let must_close = pin!(account.close_token.cancelled());
        tokio::select! {
            biased;
            () = poll_when_woken(must_close) => {}
            _ = work => {}
        }
    });
}

/// Runs long-lived `work`, such as a watch of the cluster, as its own task, so that compiling a
/// large Ingress delays neither connections nor certificates. Dropping the returned future aborts
/// the task.
pub(crate) async fn long_lived(work: impl Future<Output = ()> + Send + 'static) {
    if let Err(error) = tokio_util::task::AbortOnDropHandle::new(caravel_host::spawn(work)).await {
        tracing::error!(%error, "the proxy no longer watches the cluster");
    }
}
