//! Connects a server or node daemon to `caravel upgrade apply`.
//!
//! The daemon accepts a new binary, and shuts down so that the new binary can run *on trial*. The
//! old process then becomes a *supervisor*: it runs the new binary as its child, and starts the old
//! binary again unless the upgrade is confirmed in time.

use crate::cli::Command;
use anyhow::Context as _;
use caravel_bootstrap::signals;
use caravel_client::describe;
use caravel_exporter::warnings::Warning;
use caravel_upgrade::installer::{self, INSTALL_PATH, Installer, Settings};
use std::process::ExitCode;

/// Starts the installer that receives new binaries. Returns `None` unless `command` is a server or
/// node daemon.
pub fn start(command: &Command) -> anyhow::Result<Option<&'static Installer>> {
    let (daemon, flags) = match command {
        Command::Server(args) if !args.cluster_reset => ("server", &args.upgrade),
        Command::Up(args) if !args.server.cluster_reset => ("up", &args.server.upgrade),
        Command::Node(args) => ("node", &args.upgrade),
        _ => return Ok(None),
    };
    let installed = match std::env::var_os(INSTALL_PATH) {
        Some(path) => path.into(),
        None => caravel_lab::daemon::program()?,
    };
    if let Some(reason) = installer::rollback() {
        let message = format!("an upgrade was rolled back: {reason}");
        let remedy = "the new binary's log precedes this start; run `caravel upgrade apply` again";
        Warning::notice(message, remedy).until_restart();
    }
    Ok(Some(installer::start(Settings {
        daemon,
        installed,
        disabled: flags.disable_remote_upgrade,
        // The newest format of Raft log entries that this binary supports.
        level: caravel_store::Level::HIGHEST.0,
    })))
}

/// Runs `daemon` until it exits. If it has exited for an upgrade, this process then becomes the
/// supervisor of the new binary.
pub async fn run(
    installer: &Installer,
    daemon: impl Future<Output = anyhow::Result<ExitCode>>,
) -> anyhow::Result<ExitCode> {
    // An upgrade restarts the daemon by `exec`, so the daemon may have inherited child processes.
    // They must be reaped when they exit.
    let inherited = caravel_upgrade::children::inherited();
    let daemon_with_reaper = async {
        let reap = async {
            caravel_upgrade::children::reap(inherited).await;
            std::future::pending().await
        };
        tokio::select! {
            result = daemon => result,
            never = reap => never,
        }
    };
    let mut running = Box::pin(daemon_with_reaper);
    let result = tokio::select! {
        biased;
        // After a shutdown signal, let the daemon finish, and skip any pending upgrade.
        _ = signals::received() => return running.await,
        result = &mut running => result,
    };
    // The order is the request to run a new binary. It exists only if the daemon has shut down for
    // an upgrade.
    let Some(order) = installer.order() else {
        return result;
    };
    if let Err(error) = result {
        tracing::warn!("shutting down for an upgrade: {}", describe(&error));
    }
    tracing::info!("starting the new binary on trial");
    // `execute` replaces this process, so it returns only on failure.
    Err(order.execute()).context("start the new binary's supervisor")
}

/// Completes when a server should shut down: at a signal, or for an upgrade.
pub async fn terminated_or_upgraded() {
    tokio::select! {
        () = signals::terminated() => {}
        () = installer::restart_requested() => {}
    }
}
