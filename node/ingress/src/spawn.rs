//! Background tasks: one for each connection to a client or a backend. Each ends with its connection.
//! And three that follow the cluster: its Ingresses, its routes and its certificates.

pub(crate) fn connection(work: impl Future<Output = ()> + Send + 'static) {
    drop(tokio::spawn(work));
}

/// Runs `work` as a task, so that a large Ingress holds up neither connections nor certificates. It ends with the future.
pub(crate) async fn source(work: impl Future<Output = ()> + Send + 'static) {
    if let Err(error) = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(work)).await {
        tracing::error!(%error, "the proxy no longer follows the cluster");
    }
}
