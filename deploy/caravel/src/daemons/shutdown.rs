//! Distinguishes a shutdown of the machine from a stop of the daemon. Only a shutdown of the
//! machine stops the pods.
//!
//! systemd sends SIGTERM for both, so the daemon asks systemd whether the system is stopping. Other
//! init systems, and the test clusters of `caravel lab`, send SIGPWR for a shutdown.

use caravel_agent::Drain;
use caravel_bootstrap::signals;
use nix::sys::signal::Signal;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that the daemon needs to exit after its pods' grace period.
const EXIT_TIME: Duration = Duration::from_secs(30);

/// Returns when the daemon should exit. If the machine is shutting down, `drain` is first run to
/// stop the node's pods.
pub async fn requested(drain: Drain) {
    let machine_stops = tokio::select! {
        signal = signals::terminated_by() => signal == Signal::SIGPWR || systemd_is_stopping().await,
        () = caravel_upgrade::installer::restart_requested() => false,
    };
    if machine_stops {
        tracing::info!("the machine is shutting down");
        extend_stop_timeout(drain.grace.saturating_add(EXIT_TIME));
        drain.run().await;
    }
}

async fn systemd_is_stopping() -> bool {
    if !Path::new("/run/systemd/system").is_dir() {
        return false;
    }
    let mut command = tokio::process::Command::new("systemctl");
    let state = command.arg("is-system-running").kill_on_drop(true).output();
    let state = tokio::time::timeout(SYSTEMD_TIMEOUT, state).await;
    matches!(state, Ok(Ok(output)) if output.stdout.trim_ascii() == b"stopping")
}

/// Overrides the unit's `TimeoutStopSec`; see sd_notify(3).
fn extend_stop_timeout(by: Duration) {
    let Some(address) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let message = format!("EXTEND_TIMEOUT_USEC={}", by.as_micros());
    let sent =
        UnixDatagram::unbound().and_then(|socket| socket.send_to(message.as_bytes(), address));
    if let Err(error) = sent {
        tracing::warn!(%error, "systemd's stop timeout is not extended");
    }
}
