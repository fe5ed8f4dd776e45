//! Background tasks: one for each client's connection, and for HTTP/2 streams and backends. Each ends with its connection.
//! And three that follow the cluster: its Ingresses, its routes and its certificates.

use std::sync::Arc;

use crate::shares::Account;
use crate::wakes::rarely;

pub(crate) fn connection(work: impl Future<Output = ()> + Send + 'static) {
    drop(caravel_host::spawn(work));
}

/// As [`connection`], on a worker's thread.
pub(crate) fn on(
    runtime: &tokio::runtime::Handle,
    work: impl Future<Output = ()> + Send + 'static,
) {
    drop(runtime.spawn(work));
}

/// As [`connection`], and also ends when the connection loses its share.
pub(crate) fn serving(account: Arc<Account>, work: impl Future + Send + 'static) {
    // Boxed, or the task would hold it twice.
    let work = Box::pin(work);
    connection(async move {
        tokio::select! {
            biased;
            () = rarely(account.end.cancelled()) => {}
            _ = work => {}
        }
    });
}

/// Runs `work` as a task, so that a large Ingress holds up neither connections nor certificates. It ends with the future.
pub(crate) async fn source(work: impl Future<Output = ()> + Send + 'static) {
    if let Err(error) = tokio_util::task::AbortOnDropHandle::new(caravel_host::spawn(work)).await {
        tracing::error!(%error, "the proxy no longer watches the cluster");
    }
}
