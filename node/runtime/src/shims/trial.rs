//! Starts the process that runs a *trial* container, and reads its result. A trial is a throwaway
//! container that checks whether this machine can run containers.

use std::path::Path;
use std::process::Stdio;

use super::{START_TIMEOUT, program};
use crate::trial::{Trial, TrialError};

/// Runs a trial container, which takes some tens of milliseconds and leaves nothing behind.
/// `program` is the binary to run, and must have the subcommand `shim`.
///
/// # Errors
/// The trial failed, so a pod's container would not start either.
pub async fn try_container(program: &Path, trial: &Trial) -> Result<(), TrialError> {
    let failed = |error: &dyn std::fmt::Display| TrialError::Start(error.to_string());
    let argument = serde_json::to_string(trial).map_err(|error| failed(&error))?;
    let mut command = program::command(program);
    command
        .args(["shim", "trial", &argument])
        .kill_on_drop(true)
        .stdin(Stdio::null());
    let output = tokio::time::timeout(START_TIMEOUT, command.output()).await;
    let output = output.map_err(|_| failed(&format!("it timed out after {START_TIMEOUT:?}")))?;
    let output = output.map_err(|error| failed(&format!("run {}: {error}", program.display())))?;
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(failed(&format!(
            "the shim exited without a report: {}",
            errors.trim()
        )))
    })
}
