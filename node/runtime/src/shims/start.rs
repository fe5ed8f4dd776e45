//! Starts a container's shim (its supervising process) or a pod's pause process, and waits for its
//! *report*: one JSON message that says whether the start succeeded.
//!
//! [`Shims`] is the container runtime. `dir` is the state directory of the container or the pod.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::Stdio;

use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::{START_TIMEOUT, Shims, program};
use crate::disk::paths::{self, read_json};
use crate::runtime::RuntimeError;
use crate::shim::Report;
use crate::state::Process;

const MAX_REPORT: u64 = 64 * 1024;
/// The most characters that an error quotes from each end of `shim.log`.
const QUOTED_CHARS: usize = 500;

impl Shims {
    pub(super) async fn start_shim(&self, dir: &Path) -> Result<Report, RuntimeError> {
        // `parent` is a helper process that forks the shims. It returns the pipe for the report.
        let start_and_read = async {
            let pipe = self.parent.fork(&self.config.program, dir).await?;
            read(pipe).await
        };
        self.wait_for(dir, start_and_read).await
    }

    /// Starts the pause process by a fresh exec, not by a fork like a shim, because the pod may be
    /// able to read the pause process's memory. After the exec, the process shares no memory layout
    /// with the shims. It also gets none of the daemon's environment, which may hold a join token.
    pub(super) async fn start_pause(&self, dir: &Path) -> Result<Report, RuntimeError> {
        let start_and_read = async {
            let mut child = program::command(&self.config.program)
                .env_clear()
                .args([OsStr::new("shim"), OsStr::new("pause"), dir.as_os_str()])
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(Stdio::null())
                .spawn()?;
            let pipe = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
            let output = read(pipe).await;
            child.wait().await?;
            output
        };
        self.wait_for(dir, start_and_read).await
    }

    /// Waits for the report and parses it. After a timeout, the shim is killed.
    async fn wait_for(
        &self,
        dir: &Path,
        start_and_read: impl Future<Output = io::Result<Vec<u8>>>,
    ) -> Result<Report, RuntimeError> {
        let Ok(output) = tokio::time::timeout(START_TIMEOUT, start_and_read).await else {
            if let Ok(Some(shim)) = read_json::<Process>(&dir.join(paths::SHIM_PID)) {
                let _ = shim.signal(libc::SIGKILL);
            }
            // The shim writes `STARTED` once the container's process runs. Without that file, the
            // container was never created.
            if dir.join(paths::STARTED).exists() {
                return Err(RuntimeError::Timeout(START_TIMEOUT));
            }
            return Err(RuntimeError::StartTimeout(START_TIMEOUT));
        };
        let operation = format!("running {}", self.config.program.display());
        let json = output.map_err(RuntimeError::io(operation))?;
        serde_json::from_slice(&json).map_err(|_| {
            let log = std::fs::read_to_string(dir.join("shim.log")).unwrap_or_default();
            let excerpt = log_excerpt(&log);
            RuntimeError::Refused(format!("the shim exited without a report: {excerpt}"))
        })
    }
}

async fn read(pipe: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut report = Vec::new();
    pipe.take(MAX_REPORT).read_to_end(&mut report).await?;
    Ok(report)
}

/// Omits the middle of a long log. The cause of a crash is at the end if other output precedes it,
/// and at the start if a backtrace follows it.
fn log_excerpt(log: &str) -> String {
    let length = log.chars().count();
    if length <= 2 * QUOTED_CHARS {
        return log.to_owned();
    }
    let start: String = log.chars().take(QUOTED_CHARS).collect();
    let end: String = log.chars().skip(length - QUOTED_CHARS).collect();
    format!("{start} [...] {end}")
}

#[cfg(test)]
mod tests {
    use super::{QUOTED_CHARS, log_excerpt};

    #[test]
    fn a_long_shim_log_is_quoted_from_both_ends() {
        let start = "ä".repeat(QUOTED_CHARS);
        let end = "ö".repeat(QUOTED_CHARS);
        for (log, expected) in [
            (String::new(), String::new()),
            (format!("{start}{end}"), format!("{start}{end}")),
            (format!("{start}x{end}"), format!("{start} [...] {end}")),
        ] {
            assert_eq!(log_excerpt(&log), expected);
        }
    }
}
