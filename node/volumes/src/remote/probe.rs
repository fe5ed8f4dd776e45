//! Reads a remote volume in another process, with a deadline.
//!
//! A request to a dead server or a hung FUSE client blocks its thread. With FUSE, the blocked
//! thread cannot even be killed, and would keep the daemon from exiting. The reading is therefore
//! done by a child process, the *probe*. A probe that misses its deadline is sent SIGKILL, and no
//! new probe starts on that volume until the killed one has exited.

mod process;

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use caravel_host::PerHost;

use crate::files::space::{self, Space};
use crate::mounts::mounter::Mounter;
use crate::wait::poll_until;

pub(crate) use process::{Access, ProbeReport};
pub use process::{COMMAND, main};

/// A volume that takes longer than this to read counts as unresponsive.
pub const TIMEOUT: Duration = Duration::from_secs(15);
/// The most paths in one probe. The paths must fit on a command line, and the probe's output must
/// fit into a pipe's buffer.
const MAX_PATHS: usize = 128;

/// The probes that were killed and are not reaped yet, with their volumes.
static KILLED: PerHost<Mutex<Vec<(PathBuf, Child)>>> = PerHost::new(Mutex::default);

/// A path that is resolved as if `root` were the root directory.
#[derive(Clone, Debug)]
pub(crate) struct RootedPath {
    pub root: PathBuf,
    pub path: PathBuf,
}

/// Returns the size and free space of the volume's file system. A remote volume is read through a
/// probe.
///
/// # Errors
/// The volume fails, or does not respond within [`TIMEOUT`].
pub fn space(volume: &Path, mounter: &dyn Mounter) -> io::Result<Space> {
    match read(volume, &[], TIMEOUT, mounter)? {
        Some(report) => report.space.map_err(io::Error::from_raw_os_error),
        None => space::of(volume),
    }
}

/// Probes whether the volume and `paths` are accessible, and how much space the volume has. Returns
/// `None` unless a remote file system is mounted at `volume`. Fails with `TimedOut` if that file
/// system does not respond.
pub(crate) fn read(
    volume: &Path,
    paths: &[RootedPath],
    timeout: Duration,
    mounter: &dyn Mounter,
) -> io::Result<Option<ProbeReport>> {
    // Most volumes are local. Do not read the mount table for them, because that table grows with
    // the number of pods.
    let is_local = volume
        .iter()
        .any(|name| name == "kubernetes.io~local-volume");
    if is_local || !mounter.entry(volume).is_some_and(|mount| mount.is_remote()) {
        return Ok(None);
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg(COMMAND).arg(volume);
    for rooted in paths.iter().take(MAX_PATHS) {
        command.arg(&rooted.root).arg(&rooted.path);
    }
    let output = run(command, volume, Instant::now() + timeout)?;
    Ok(Some(serde_json::from_slice(&output)?))
}

fn run(mut command: Command, volume: &Path, deadline: Instant) -> io::Result<Vec<u8>> {
    // Wait until the killed probes of this volume have exited.
    if !poll_until(deadline, || {
        reap_and_lock_killed()
            .iter()
            .all(|(path, _)| path != volume)
    }) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    if poll_until(deadline, || !is_running(&mut child)) {
        return Ok(child.wait_with_output()?.stdout);
    }
    let _ = child.kill();
    reap_and_lock_killed().push((volume.to_owned(), child));
    Err(io::ErrorKind::TimedOut.into())
}

fn reap_and_lock_killed() -> MutexGuard<'static, Vec<(PathBuf, Child)>> {
    let mut killed = KILLED.lock().unwrap_or_else(PoisonError::into_inner);
    killed.retain_mut(|(_, child)| is_running(child));
    killed
}

fn is_running(child: &mut Child) -> bool {
    matches!(child.try_wait(), Ok(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, volume: &str, timeout_ms: u64) -> Result<Vec<u8>, io::ErrorKind> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        let deadline = Instant::now() + Duration::from_millis(timeout_ms);
        run(command, volume.as_ref(), deadline).map_err(|error| error.kind())
    }

    #[test]
    fn a_probe_that_hangs_is_killed() {
        let result = shell("exec sleep 3600", "/slow", 20);
        assert_eq!(result, Err(io::ErrorKind::TimedOut));
        assert_eq!(shell("printf a", "/slow", 60_000).unwrap(), b"a");
    }

    #[test]
    fn an_unkillable_probe_blocks_only_the_probes_of_its_volume() {
        // `cat` plays a killed probe that does not exit. It runs until its input is closed.
        let mut stuck = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let input = stuck.stdin.take();
        reap_and_lock_killed().push(("/hung".into(), stuck));
        assert_eq!(shell("true", "/hung", 50), Err(io::ErrorKind::TimedOut));
        assert!(shell("true", "/other", 60_000).is_ok());
        drop(input);
        assert!(shell("true", "/hung", 60_000).is_ok());
    }
}
