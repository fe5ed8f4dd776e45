//! Checks whether this daemon's next start would succeed, so that `caravel doctor` can report a
//! problem (ADR 71).
//!
//! The check runs the binary on disk in a new process, as the next start would. It therefore has no
//! side effects on the running daemon.

use anyhow::Context as _;
use caravel_client::describe;
use caravel_exporter::warnings::{self, Warning};
use std::process::Stdio;
use std::time::Duration;
use tokio::sync::Mutex;

/// The check's timeout. It is shorter than the 5 seconds that `doctor` waits for a daemon.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Registers the check, which then runs each time that the daemon's warnings are requested.
pub fn check_on_request() {
    warnings::check_on_request(|| Box::pin(warning()));
}

async fn warning() -> Option<Warning> {
    // In the messages, "its" refers to the daemon, which `doctor` names beside the warning.
    let Ok(result) = tokio::time::timeout(TIMEOUT, check()).await else {
        return Some(Warning::notice(
            "the check of its next start timed out",
            "run `caravel doctor` again; if this repeats, check the machine's load and disks",
        ));
    };
    let reason = describe(&result.err()?);
    let is_reported = warnings::active()
        .iter()
        .any(|entry| entry.message.contains(&reason));
    (!is_reported).then(|| {
        Warning::problem(
            format!("its next start would fail: {reason}"),
            "correct this before the daemon or its machine restarts",
        )
    })
}

async fn check() -> anyhow::Result<()> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
    let _guard = ONE_AT_A_TIME.lock().await;
    // Only this process can check the datastore's files, because it holds their lock.
    caravel_host::blocking(caravel_server::preflight::check_open_store)?;
    // The path of this binary, which an upgrade may have replaced.
    let program = caravel_lab::daemon::program()?;
    let mut command = tokio::process::Command::new(&program);
    command.args(["--log=off", "upgrade", "preflight", "--"]);
    command.args(std::env::args_os().skip(1));
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = caravel_host::blocking(|| command.output()).await;
    let output = output.with_context(|| format!("run {}", program.display()))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    match stderr.split_once(crate::output::ERROR_PREFIX) {
        Some((_, reason)) => anyhow::bail!("{}", reason.trim()),
        None => anyhow::bail!("{} failed ({})", program.display(), output.status),
    }
}
