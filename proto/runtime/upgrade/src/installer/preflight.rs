//! Runs the new binary before an upgrade stops anything, so that it checks the daemon's flags and
//! configuration. A successful run also shows that the binary works on this machine.

use crate::protocol::CallError;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(20);
const MAX_OUTPUT_CHARS: usize = 1000;

/// Runs the new binary `program` with this daemon's arguments, and returns the version that it
/// prints.
pub(super) async fn run(program: &Path) -> Result<String, CallError> {
    let mut command = Command::new(program);
    command.args(["upgrade", "preflight", "--"]);
    command.args(std::env::args_os().skip(1));
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await;
    let output = output.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let output = output.map_err(|error| CallError::Io("run the new binary".to_owned(), error))?;
    let text = |bytes: &[u8]| -> String {
        let text = String::from_utf8_lossy(bytes);
        text.trim().chars().take(MAX_OUTPUT_CHARS).collect()
    };
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(CallError::Refused(format!(
        "the new binary cannot start on this machine ({}): {}",
        output.status,
        text(&output.stderr)
    )))
}
