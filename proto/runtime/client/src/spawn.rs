//! Spawns this crate's tasks, each of which stops with its owner.

use tokio::task::JoinSet;

/// Spawns a task that is aborted when the returned set is dropped.
pub(crate) fn owned(task: impl Future<Output = ()> + Send + 'static) -> JoinSet<()> {
    let mut set = JoinSet::new();
    set.spawn(task);
    set
}

/// Adds a task to a set.
pub(crate) fn spawn(set: &mut JoinSet<()>, task: impl Future<Output = ()> + Send + 'static) {
    set.spawn(task);
}

/// Drives an HTTP connection. It ends when the peer closes it, or when its senders and responses are dropped.
pub(crate) fn connection(connection: impl Future<Output = hyper::Result<()>> + Send + 'static) {
    caravel_host::spawn(async {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "the connection to the API server ended");
        }
    });
}
