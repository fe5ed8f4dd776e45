//! Pauses a volume's pods with the cgroup freezer for a limited time, so that a backup is
//! consistent.
//!
//! A child process, the *guard*, both freezes and thaws the pods. The pause therefore ends in time
//! even if the daemon dies, is stopped, or hangs on a disk.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use caravel_runtime::cgroup::Hierarchy;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;
use parking_lot::MutexGuard;

use crate::context::{Context, VolumeUser};
use crate::error::{JobError, io};

/// The hidden subcommand that runs [`guard`].
pub const COMMAND: &str = "pause-guard";
/// A file in the run directory that lists the cgroups that may be frozen, one per line.
pub(crate) const RECORD: &str = "paused-pods";

/// An active pause of a volume's pods. Dropping this value resumes the pods.
pub(crate) struct Pause<'a> {
    context: &'a Context<'a>,
    /// The pods that use the volume.
    users: Vec<VolumeUser>,
    guard: Child,
    record: PathBuf,
    started: Instant,
    limit: Duration,
    /// Only one job may pause pods at a time, because a pod may have several volumes.
    _pausing: MutexGuard<'a, ()>,
}

impl<'a> Pause<'a> {
    /// Freezes every pod that uses the volume, for at most `limit`.
    pub fn begin(context: &'a Context<'a>, limit: Duration) -> Result<Self, JobError> {
        context.control.set_progress("pausing the pods");
        let pausing = context.pausing.try_lock_for(Duration::from_secs(3600));
        let pausing = pausing.ok_or_else(|| JobError::Stalled("another backup".to_owned()))?;
        // The job may have been cancelled while it waited for the lock.
        context.control.check_cancelled()?;
        let users = context.users()?;
        let record = context.node.run_dir.join(RECORD);
        let cgroups = String::from_iter(users.iter().flat_map(|user| [&user.cgroup, "\n"]));
        fs::write(&record, cgroups).map_err(io("record the paused pods"))?;
        let started = Instant::now();
        let guard = Command::new("/proc/self/exe")
            .arg0("caravel")
            .arg(COMMAND)
            .arg(&record)
            .arg(limit.as_millis().to_string())
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(io("start the pause's guard"))?;
        let mut pause = Self {
            context,
            users,
            guard,
            record,
            started,
            limit,
            _pausing: pausing,
        };
        pause.excuse_probes(limit);
        // The guard prints a newline once the pods are frozen.
        let frozen = match &mut pause.guard.stdout {
            Some(pipe) => pipe.read_exact(&mut [0]),
            None => Ok(()),
        };
        // If the time limit has passed, report that instead of a failed read.
        pause.elapsed()?;
        frozen.map_err(io("freeze the pods (see the node's log)"))?;
        Ok(pause)
    }

    /// How long pods have been paused, or an error if the guard may have resumed them.
    pub fn elapsed(&self) -> Result<Duration, JobError> {
        if self.users.is_empty() {
            return Ok(Duration::ZERO);
        }
        match self.started.elapsed() {
            elapsed if elapsed < self.limit => Ok(elapsed),
            _ => Err(JobError::PauseLimit(self.limit)),
        }
    }

    /// Tells the node agent that the pods are paused for `remaining`, so that their probes do not
    /// fail.
    fn excuse_probes(&self, remaining: Duration) {
        for user in &self.users {
            self.context
                .node
                .pods
                .pause_until(&user.uid, tokio::time::Instant::now() + remaining);
        }
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        // `wait` first closes the guard's standard input, which makes the guard thaw the pods and
        // exit.
        let _ = self.guard.wait();
        thaw(&self.record);
        self.excuse_probes(Duration::ZERO);
    }
}

/// The guard's main function. Freezes the cgroups that the file `record` lists, and then prints a
/// newline. Thaws the cgroups when standard input closes or `milliseconds` have passed.
///
/// # Errors
/// The cgroups could not be frozen in that time.
pub fn guard(record: &Path, milliseconds: &str) -> io::Result<()> {
    SigSet::all().thread_block()?;
    let deadline =
        Instant::now() + Duration::from_millis(milliseconds.parse().map_err(io::Error::other)?);
    let result = freeze_until(record, deadline);
    thaw(record);
    result
}

fn freeze_until(record: &Path, deadline: Instant) -> io::Result<()> {
    let hierarchy = Hierarchy::detect();
    for cgroup in fs::read_to_string(record)?.lines() {
        // `freeze` returns whether all the cgroup's processes are frozen yet.
        while !hierarchy.freeze(cgroup)? {
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    io::stdout().write_all(b"\n")?;
    let timeout = PollTimeout::try_from(deadline.saturating_duration_since(Instant::now()))
        .map_err(io::Error::other)?;
    poll(
        &mut [PollFd::new(io::stdin().as_fd(), PollFlags::POLLIN)],
        timeout,
    )?;
    Ok(())
}

/// Thaws the cgroups that the file `record` lists, and deletes the file.
pub(crate) fn thaw(record: &Path) {
    for cgroup in fs::read_to_string(record).unwrap_or_default().lines() {
        Hierarchy::detect().thaw(cgroup);
    }
    let _ = fs::remove_file(record);
}
