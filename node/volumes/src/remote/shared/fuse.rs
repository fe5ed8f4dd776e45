//! Runs a FUSE client (`ceph-fuse` or `glusterfs`) as a process that outlives the daemon. The
//! client's mount point, PID file and log are in a local directory, the client's *home*.
//!
//! The client inherits a lock on its PID file. While that lock is held, the client is alive, so its
//! PID cannot have been reused.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::command::ClientCommand;
use super::{SHARE_MOUNT_POINT, cgroup, home, reset};
use crate::error::{Cause, io as failed};
use crate::mounts::mounter::{KernelMounter, Mounter as _};
use crate::remote::probe::{self, ProbeReport};
use crate::wait::poll_until;

pub(super) const PID_FILE: &str = "client.pid";
pub(super) const LOG_FILE: &str = "client.log";
const MAX_LOG_BYTES: u64 = 1 << 20;
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const MOUNT_TIMEOUT: Duration = Duration::from_secs(40);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const ABORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The shell script that starts a client. `$0` is the client's program. The shell's stdout is the
/// locked PID file, and its stderr is the log.
///
/// 1. `read` waits until the daemon has moved the shell into the client's cgroup.
/// 2. `command -v` checks that the program exists. Otherwise the script exits with 127.
/// 3. The client starts in the background. It keeps the locked PID file open as descriptor 9, and
///    writes its output to the log.
/// 4. `echo $!` records the client's PID, even if the daemon has died. The shell then exits, and
///    leaves the client for init to reap.
const LAUNCHER: &str =
    r#"read -r go || exit; command -v "$0" >/dev/null || exit 127; "$0" "$@" 9>&1 >&2 & echo $!"#;

/// Starts the client, and returns once the file system responds.
pub(super) fn start(client: &ClientCommand, home: &Path, cgroup_parent: &str) -> Result<(), Cause> {
    let program = client.program;
    let status = launch(client, home, cgroup_parent).map_err(failed("start a client in", home))?;
    if status.code() == Some(127) {
        return Err(Cause::NoClient(program));
    }
    let root = home.join(SHARE_MOUNT_POINT);
    let deadline = Instant::now() + MOUNT_TIMEOUT;
    let is_mounted = || KernelMounter.is_mounted(&root).unwrap_or(false);
    poll_until(deadline, || is_mounted() || !is_running(home));
    // GlusterFS mounts before it connects to a server, so check that the mount can be read.
    let remaining = deadline.saturating_duration_since(Instant::now());
    let report = probe::read(&root, &[], remaining, &KernelMounter);
    if matches!(report, Ok(Some(ProbeReport { space: Ok(_), .. }))) && is_mounted() {
        return Ok(());
    }
    // The mount has failed. Kill the client, and take the reason from its log.
    let is_in_time = Instant::now() < deadline;
    abort(home).map_err(failed("abort", home))?;
    let log = fs::read(home.join(LOG_FILE)).unwrap_or_default();
    // After a timeout, the log's last line is not used as the reason.
    let reason = if is_in_time {
        failure_reason(&String::from_utf8_lossy(&log))
    } else {
        None
    };
    let reason = reason.unwrap_or_else(|| "its servers do not respond".into());
    Err(Cause::Client { program, reason })
}

/// Runs [`LAUNCHER`], and returns the exit status of the shell. The client keeps running.
fn launch(
    client: &ClientCommand,
    home: &Path,
    cgroup_parent: &str,
) -> io::Result<std::process::ExitStatus> {
    fs::create_dir(home.join(SHARE_MOUNT_POINT))?;
    let pid_file = File::create(home.join(PID_FILE))?;
    pid_file.lock()?;
    let log = File::options()
        .create(true)
        .append(true)
        .open(home.join(LOG_FILE))?;
    let path = std::env::var("PATH").map_or(PATH.into(), |own| format!("{own}:{PATH}"));
    let mut shell = Command::new("/bin/sh")
        .args(["-c", LAUNCHER, client.program])
        .args(&client.arguments)
        .arg(std::path::absolute(home.join(SHARE_MOUNT_POINT))?)
        .env_clear()
        .env("PATH", path)
        .envs(client.environment.clone())
        .current_dir("/")
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(pid_file)
        .stderr(log)
        .spawn()?;
    if let Err(error) = cgroup::confine(shell.id(), home, cgroup_parent) {
        tracing::warn!(%error, "a volume's client shares the daemon's cgroup or OOM score");
    }
    // This line ends the `read` in the script, so that the client starts.
    if let Some(mut input) = shell.stdin.take() {
        // A failure shows in the shell's exit status.
        let _ = input.write_all(b"\n");
    }
    shell.wait()
}

/// Extracts the reason for a failure from the client's log. The timestamp and source location are
/// dropped, because they would keep repeated Events from being aggregated. For
/// example, `[12:00] E [a.c:1] no such volume` gives `no such volume`.
pub(super) fn failure_reason(log: &str) -> Option<String> {
    // Both clients print general advice after the line that rejects an option.
    let log = log.split("\nTry ").next()?;
    let rejection = log.lines().find(|line| line.contains("unknown option"));
    let line = rejection.or_else(|| log.lines().rfind(|line| !line.trim().is_empty()))?;
    let message = line.rsplit_once("] ").map_or(line, |(_, message)| message);
    Some(message.trim().chars().take(300).collect())
}

/// Whether the client is running, which its lock on the PID file shows. Returns true if that cannot
/// be determined.
pub(super) fn is_running(home: &Path) -> bool {
    match File::open(home.join(PID_FILE)) {
        Ok(file) => file.try_lock_shared().is_err(),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// Waits for an unmounted client to exit, which it does once it has flushed its cache.
pub(super) fn wait_for_exit(home: &Path) -> io::Result<()> {
    if poll_until(Instant::now() + FLUSH_TIMEOUT, || !is_running(home)) {
        return Ok(());
    }
    Err(io::Error::other(
        "the servers have not confirmed the last writes",
    ))
}

/// Kills the client. The kernel then fails every request on the mount and drops its dirty pages.
pub(super) fn abort(home: &Path) -> io::Result<()> {
    let deadline = Instant::now() + ABORT_TIMEOUT;
    let read_pid = || {
        fs::read_to_string(home.join(PID_FILE))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    // A client that is just starting may not have its PID recorded yet.
    poll_until(deadline, || !is_running(home) || read_pid().is_some());
    if let Some(pid) = read_pid()
        && is_running(home)
    {
        reset::kill(pid)?;
    }
    if poll_until(deadline, || !is_running(home)) {
        return Ok(());
    }
    Err(io::Error::other("the client has not exited"))
}

/// Empties the log of the client that serves the mount point `target`, if the log is too large.
pub fn trim_log(target: &Path) {
    let path = home(target).join(LOG_FILE);
    if fs::metadata(&path).is_ok_and(|log| log.len() > MAX_LOG_BYTES) {
        let _ = File::create(path);
    }
}
