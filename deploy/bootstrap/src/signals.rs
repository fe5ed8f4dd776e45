//! Handles the signals that terminate a daemon. It also has two helpers that start a thread and a
//! task.

use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Waits for SIGTERM, SIGINT or SIGPWR, and logs it.
pub async fn terminated() {
    terminated_by().await;
}

/// As [`terminated`], and returns the signal.
pub async fn terminated_by() -> Signal {
    let signal = received().await;
    tracing::info!(%signal, "received a shutdown signal");
    signal
}

/// Waits for the same signals as [`terminated`], without logging.
pub async fn received() -> Signal {
    let listen = |which: Signal| signal(SignalKind::from_raw(which as i32));
    let [Ok(mut power), Ok(mut terminate), Ok(mut interrupt)] =
        [Signal::SIGPWR, Signal::SIGTERM, Signal::SIGINT].map(listen)
    else {
        tracing::error!("signals cannot be received; only SIGKILL terminates this process");
        return std::future::pending().await;
    };
    tokio::select! {
        biased;
        _ = power.recv() => Signal::SIGPWR,
        _ = terminate.recv() => Signal::SIGTERM,
        _ = interrupt.recv() => Signal::SIGINT,
    }
}

/// Runs `work` on a new thread and waits for it, so that `work` can enter a Linux namespace without
/// affecting the caller. Returns the default value if `work` panics.
pub fn on_own_thread<T: Send + Default>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join().unwrap_or_default())
}

/// Spawns a task that cancels `token` when `end` completes. The task may run until the process
/// exits.
pub fn cancel_after(
    end: impl Future<Output = ()> + Send + 'static,
    token: tokio_util::sync::CancellationToken,
) {
    drop(caravel_host::spawn(async move {
        end.await;
        token.cancel();
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_shutdown_signal_is_received() {
        for sent in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGPWR] {
            let mut received = std::pin::pin!(received());
            assert!(futures::poll!(&mut received).is_pending());
            nix::sys::signal::raise(sent).unwrap();
            assert_eq!(received.await, sent);
        }
    }
}
