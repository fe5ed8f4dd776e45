//! Tries out the new binary of an upgrade before installing it.
//!
//! During this *trial*, the new binary runs as a child of the old one, the *supervisor*. The child
//! sends a signal once the upgrade command has confirmed that it works. Only then is the installed
//! file replaced, so a crash or a power failure before that leaves the old binary.
//!
//! The daemon's process changes its role with `exec`, so the init system sees one process
//! throughout:
//!
//! 1. The old daemon shuts down, and calls [`Order::execute`] to become the supervisor.
//! 2. `run_trial` starts the child, waits for the outcome, and stops the child.
//! 3. After a confirmation, [`Order::supervise`] installs the new binary and executes it. After a
//!    failure, it executes the old binary again.

use crate::program::PROC_SELF_EXE;
use crate::staging::Staging;
use crate::trial::{self, Trial};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use std::io::{self, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};

/// The environment variable that passes an [`Order`] to the supervisor.
const ORDER_VARIABLE: &str = "CARAVEL_UPGRADE_ORDER";
/// The environment variable that tells the restarted old daemon why the upgrade was rolled back.
pub(crate) const ROLLBACK_VARIABLE: &str = "CARAVEL_UPGRADE_ROLLBACK";
/// How long a daemon may take to exit after SIGTERM.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(20);
const MAX_ERROR_FILE_BYTES: u64 = 1024;

/// The instructions for a trial, which a daemon passes to the supervisor that it executes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    /// The paths of the uploaded new binary and of the installed binary.
    pub(crate) staging: Staging,
    /// How long the supervisor waits for the confirmation.
    pub(crate) timeout: Duration,
    /// The highest version of the Raft log format that the old binary reads.
    pub(crate) level: u32,
}

enum Outcome {
    Confirmed,
    Failed(String),
    /// The init system has stopped the daemon.
    Terminated,
}

impl Order {
    /// The order that this process was started with.
    pub fn received() -> Option<Self> {
        serde_json::from_str(&std::env::var(ORDER_VARIABLE).ok()?).ok()
    }

    /// Replaces this process with the supervisor. That releases the daemon's ports, locks and
    /// memory.
    pub fn execute(&self) -> io::Error {
        match serde_json::to_string(self) {
            Ok(order) => daemon_command(PROC_SELF_EXE.as_ref())
                .env(ORDER_VARIABLE, order)
                .exec(),
            Err(error) => error.into(),
        }
    }

    /// Runs the trial, and then replaces this process with the new or the old binary. Returns `Ok`
    /// instead if the init system has stopped the daemon.
    ///
    /// # Errors
    /// The rollback fails, because the old binary cannot be executed.
    pub fn supervise(&self) -> io::Result<ExitCode> {
        let outcome = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .and_then(|runtime| runtime.block_on(self.run_trial()));
        // `exec` returns only if it fails. Every arm that yields a `reason` leads to a rollback.
        let reason = match outcome {
            Ok(Outcome::Terminated) => return Ok(ExitCode::SUCCESS),
            Ok(Outcome::Confirmed) => {
                let error = match self.staging.install() {
                    Ok(()) => daemon_command(&self.staging.installed).exec(),
                    Err(error) => error,
                };
                format!("install {}: {error}", self.staging.installed.display())
            }
            Ok(Outcome::Failed(reason)) => reason,
            Err(error) => format!("start the new binary: {error}"),
        };
        // Roll back: `PROC_SELF_EXE` is the old binary, even if its file has been replaced.
        // An environment variable cannot hold a null byte.
        let reason = reason.replace('\0', "");
        Err(daemon_command(PROC_SELF_EXE.as_ref())
            .env(ROLLBACK_VARIABLE, reason)
            .exec())
    }

    async fn run_trial(&self) -> io::Result<Outcome> {
        let listen = |which: Signal| signal(SignalKind::from_raw(which as i32));
        let mut confirmed = listen(trial::CONFIRMED)?;
        let mut terminate = listen(Signal::SIGTERM)?;
        let mut interrupt = listen(Signal::SIGINT)?;
        let mut power = listen(Signal::SIGPWR)?;
        let mut terminated = async || {
            tokio::select! {
                _ = terminate.recv() => Signal::SIGTERM,
                _ = interrupt.recv() => Signal::SIGINT,
                _ = power.recv() => Signal::SIGPWR,
            }
        };
        let mut child = self.start()?;
        let outcome = tokio::select! {
            biased;
            received = terminated() => {
                // Wait without a timeout, because a node may be stopping its pods. The init system
                // enforces its own deadline.
                send(&child, received);
                child.wait().await?;
                return Ok(Outcome::Terminated);
            }
            status = child.wait() => {
                Outcome::Failed(format!("the new binary exited ({}){}", status?, self.last_error()))
            }
            _ = confirmed.recv() => Outcome::Confirmed,
            () = tokio::time::sleep(self.timeout) => {
                Outcome::Failed(format!("the new binary was not confirmed within {} s", self.timeout.as_secs()))
            }
        };
        // The child is stopped even after a confirmation, because this process becomes the daemon.
        send(&child, Signal::SIGTERM);
        if tokio::time::timeout(SHUTDOWN_GRACE, child.wait())
            .await
            .is_err()
        {
            child.kill().await?;
        }
        // A request to stop that has arrived meanwhile overrides the outcome.
        Ok(tokio::select! {
            biased;
            _ = terminated() => Outcome::Terminated,
            () = std::future::ready(()) => outcome,
        })
    }

    /// Starts the new binary as a child, which the kernel kills if the supervisor dies.
    #[allow(unsafe_code)]
    fn start(&self) -> io::Result<Child> {
        let trial = Trial {
            supervisor: nix::unistd::getpid().as_raw(),
            level: self.level,
            error_file: self.staging.error_file(),
        };
        let mut command = daemon_command(&self.staging.program());
        command.env(trial::VARIABLE, serde_json::to_string(&trial)?);
        // SAFETY: the closure makes one system call, and does not allocate.
        unsafe { command.pre_exec(|| Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)) };
        tokio::process::Command::from(command).spawn()
    }

    /// Returns the error that the child wrote before it exited, as `: TEXT`, or an empty string.
    fn last_error(&self) -> String {
        let mut text = Vec::new();
        let file = std::fs::File::open(self.staging.error_file());
        match file.and_then(|file| file.take(MAX_ERROR_FILE_BYTES).read_to_end(&mut text)) {
            Ok(1..) => format!(": {}", String::from_utf8_lossy(&text)),
            _ => String::new(),
        }
    }
}

/// Returns a command that runs `program` with this process's arguments.
fn daemon_command(program: &Path) -> Command {
    let mut arguments = std::env::args_os();
    let mut command = Command::new(program);
    command.arg0(arguments.next().unwrap_or_default());
    command.args(arguments);
    command
        .env_remove(ORDER_VARIABLE)
        .env_remove(ROLLBACK_VARIABLE);
    command
}

fn send(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|id| i32::try_from(id).ok()) {
        _ = kill(Pid::from_raw(pid), signal);
    }
}

/// Renames this process to `caravel` if it is called `exe`. A process gets that name when it is
/// executed as `/proc/self/exe`, and `pgrep caravel` would then miss it.
pub fn restore_process_name() {
    if prctl::get_name().is_ok_and(|name| name.as_c_str() == c"exe") {
        _ = prctl::set_name(c"caravel");
    }
}
