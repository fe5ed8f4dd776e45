//! Starts the background tasks of streaming connections. Each exits with its connection.

use tokio::sync::watch;
use tokio::task::AbortHandle;

/// Spawns the task that reads from the client. When it finishes, `disconnected` is set to true.
pub(crate) fn client_reader(
    work: impl Future<Output = ()> + Send + 'static,
    disconnected: watch::Sender<bool>,
) -> AbortHandle {
    task(async move {
        work.await;
        let _ = disconnected.send(true);
    })
}

/// Spawns the reader or the writer of a connection, or one forwarded connection.
pub(crate) fn task(work: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    caravel_host::spawn(work).abort_handle()
}
