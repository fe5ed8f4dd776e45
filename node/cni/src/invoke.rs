//! Runs one CNI plugin once, with limits on its time and output. A call that is cancelled or
//! exceeds a limit leaves no process behind.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use caravel_host::blocking;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

const MAX_STDOUT: u64 = 1 << 20;
const MAX_STDERR: u64 = 4096;
/// The most characters of a plugin's output that a message quotes.
const MAX_EXCERPT_CHARS: usize = 400;
/// The delay before a retry after ETXTBSY, which means that an installer is still writing the
/// plugin.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, thiserror::Error)]
pub enum PluginError {
    #[error("failed to find plugin in path {0:?}")]
    NotFound(Vec<PathBuf>),
    #[error("cannot run it: {0}")]
    Run(#[from] io::Error),
    #[error("it did not finish within {0:?}, and was killed")]
    TimedOut(Duration),
    #[error("it printed more than 1 MiB, and was killed")]
    TooMuchOutput,
    /// The plugin's own error, in the specification's format.
    #[error("{0}")]
    Reported(String),
    #[error("{status}, with the output {output:?}")]
    Crashed { status: ExitStatus, output: String },
    #[error("invalid result {output:?}: {reason}")]
    InvalidResult { output: String, reason: String },
}

pub(crate) fn find(name: &str, directories: &[PathBuf]) -> Result<PathBuf, PluginError> {
    let is_program = |path: &PathBuf| {
        path.metadata()
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    let found = blocking(|| {
        directories
            .iter()
            .map(|directory| directory.join(name))
            .find(is_program)
    });
    found.ok_or_else(|| PluginError::NotFound(directories.to_vec()))
}

pub(crate) fn excerpt(output: &[u8]) -> String {
    String::from_utf8_lossy(output)
        .trim()
        .chars()
        .take(MAX_EXCERPT_CHARS)
        .collect()
}

/// Returns the standard output of a plugin that succeeded.
pub(crate) async fn run(
    program: &Path,
    variables: &[(&str, String)],
    input: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, PluginError> {
    // Do not pass on the daemon's own variables, which may hold a join token.
    let inherited =
        std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"CARAVEL_"));
    let mut command = Command::new(program);
    command
        .env_clear()
        .envs(inherited)
        .envs(variables.iter().cloned())
        .process_group(0);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let call = async {
        loop {
            match blocking(|| command.spawn()) {
                Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {
                    tokio::time::sleep(BUSY_RETRY_DELAY).await
                }
                child => return ProcessGroup(child?).finish(input).await,
            }
        }
    };
    tokio::time::timeout(timeout, call)
        .await
        .unwrap_or(Err(PluginError::TimedOut(timeout)))
}

/// The process group of a plugin and of the plugins that it calls. Dropping this value kills the
/// whole group, unless the plugin has already been reaped.
struct ProcessGroup(Child);

impl ProcessGroup {
    async fn finish(&mut self, input: &[u8]) -> Result<Vec<u8>, PluginError> {
        let pipes = (
            self.0.stdin.take(),
            self.0.stdout.take(),
            self.0.stderr.take(),
        );
        let (Some(mut stdin), Some(stdout), Some(mut stderr)) = pipes else {
            return Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
        };
        let write = async move {
            // Ignore write errors: a plugin need not read its configuration.
            let _ = stdin.write_all(input).await;
            Ok(())
        };
        let output = async {
            let mut bytes = Vec::new();
            let length = stdout.take(MAX_STDOUT + 1).read_to_end(&mut bytes).await?;
            if length as u64 > MAX_STDOUT {
                return Err(PluginError::TooMuchOutput);
            }
            Ok(bytes)
        };
        let log = async {
            let mut bytes = Vec::new();
            (&mut stderr)
                .take(MAX_STDERR)
                .read_to_end(&mut bytes)
                .await?;
            tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
            Ok(bytes)
        };
        let ((), output, log) = tokio::try_join!(write, output, log)?;
        // Reap the plugin last. Until then its process group ID cannot be reused, so `drop` can
        // safely kill the group.
        let status = self.0.wait().await?;
        if status.success() {
            return Ok(output);
        }
        Err(failure(status, &output, &log))
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(pid) = self.0.id().and_then(|pid| i32::try_from(pid).ok()) {
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}

fn failure(status: ExitStatus, output: &[u8], log: &[u8]) -> PluginError {
    #[derive(Deserialize)]
    struct Reported {
        msg: String,
        #[serde(default)]
        details: String,
    }
    match serde_json::from_slice(output) {
        Ok(Reported { msg, details }) if details.is_empty() => {
            PluginError::Reported(excerpt(msg.as_bytes()))
        }
        Ok(Reported { msg, details }) => {
            PluginError::Reported(excerpt(format!("{msg}; {details}").as_bytes()))
        }
        Err(_) => PluginError::Crashed {
            status,
            output: excerpt(&[log, output].concat()),
        },
    }
}

/// Kills the plugins that a previous daemon left running. `is_abandoned` selects them by their
/// `CNI_CONTAINERID` and `CNI_COMMAND`. Otherwise a leftover ADD could allocate an address after
/// the container's DEL has run, and a leftover DEL could hold a lock or the network namespace
/// forever.
pub(crate) fn kill_abandoned(is_abandoned: impl Fn(&str, &str) -> bool) {
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let Ok(pid) = process.file_name().to_string_lossy().parse() else {
            continue;
        };
        let variables = std::fs::read(process.path().join("environ")).unwrap_or_default();
        let variables = String::from_utf8_lossy(&variables);
        let value = |prefix: &str| {
            variables
                .split('\0')
                .find_map(|variable| variable.strip_prefix(prefix))
        };
        if let (Some(id), Some(command)) = (value("CNI_CONTAINERID="), value("CNI_COMMAND="))
            && is_abandoned(id, command)
        {
            // Kill the plugin's whole process group, to include any plugin that it has just
            // started.
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}
