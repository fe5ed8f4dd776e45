//! Handles the signals that terminate a daemon.

use tokio::signal::unix::{SignalKind, signal};

/// Waits for SIGTERM or SIGINT, and logs it.
pub async fn terminated() {
    received().await;
    tracing::info!("received a shutdown signal");
}

/// Waits for the same signals, beside a task that logs them.
pub async fn received() {
    let (Ok(mut term), Ok(mut int)) = (
        signal(SignalKind::terminate()),
        signal(SignalKind::interrupt()),
    ) else {
        tracing::error!("signals cannot be received; only SIGKILL terminates this process");
        return std::future::pending().await;
    };
    tokio::select! {
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
}

/// Runs `work` on a thread of its own and waits: what it does to its namespaces ends with it.
pub fn on_own_thread<T: Send + Default>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap_or_default())
}

/// Cancels `token` when `end` is done. The task ends with the process.
pub fn cancel_after(
    end: impl Future<Output = ()> + Send + 'static,
    token: tokio_util::sync::CancellationToken,
) {
    drop(caravel_host::spawn(async move {
        end.await;
        token.cancel();
    }));
}
