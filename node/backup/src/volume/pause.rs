//! Pauses a volume's pods with the cgroup freezer for a limited time, so that a backup is
//! consistent.
//!
//! A child process, the *guard*, both freezes and thaws the pods. The pause therefore ends in time
//! even if the daemon dies, is stopped, or hangs on a disk.
//!
//! The backups of one pod's volumes each have a guard. None is told to thaw the pod until all the
//! volumes are captured.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use caravel_runtime::cgroup::Hierarchy;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;

use crate::context::{Context, POLL, VolumeUser};
use crate::error::{JobError, io};
use crate::group::{Permit, Step};

/// The hidden subcommand that runs [`guard`].
pub const COMMAND: &str = "pause-guard";
/// The start of the name of each file in the run directory that lists cgroups that may be frozen,
/// one per line.
const RECORD: &str = "paused-pods";
/// The longest wait for the pauses of other backups.
const MAX_WAIT: Duration = Duration::from_secs(3600);

/// An active pause of a volume's pods. Dropping this value resumes the pods.
pub(crate) struct Pause<'a> {
    context: &'a Context<'a>,
    /// The pods that use the volume.
    users: Vec<VolumeUser>,
    guard: Child,
    record: PathBuf,
    started: Instant,
    limit: Duration,
    /// The step that the pod's other volumes must reach before the pods resume.
    last_step: Step,
    _permit: Arc<Permit>,
}

impl<'a> Pause<'a> {
    /// Freezes every pod that uses the volume, for at most `limit`.
    pub fn begin(
        context: &'a Context<'a>,
        limit: Duration,
        last_step: Step,
    ) -> Result<Self, JobError> {
        context.control.set_progress("pausing the pods");
        let permit = wait_for_permit(context)?;
        let users = context.users()?;
        let record = context
            .node
            .run_dir
            .join(format!("{RECORD}-{:.200}", context.volume.name));
        let cgroups = String::from_iter(users.iter().flat_map(|user| [&user.cgroup, "\n"]));
        fs::write(&record, cgroups).map_err(io("record the paused pods"))?;
        let started = Instant::now();
        // Tell the pod's other volumes when this guard resumes the pods.
        context.member.deadline(last_step, started + limit);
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
            last_step,
            _permit: permit,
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

    /// How long pods have been paused, or an error if a guard may have resumed them.
    pub fn elapsed(&self) -> Result<Duration, JobError> {
        if self.users.is_empty() {
            return Ok(Duration::ZERO);
        }
        if self.is_overdue() {
            return Err(JobError::PauseLimit(self.limit));
        }
        Ok(self.started.elapsed())
    }

    /// Resumes the pods, and returns how long they were paused. Fails if they may have been resumed
    /// before this call.
    pub fn finish(self) -> Result<Duration, JobError> {
        let own = self.elapsed()?;
        let waiting_since = Instant::now();
        self.wait_for_other_volumes();
        if self.users.is_empty() {
            return Ok(own);
        }
        Ok(own + waiting_since.elapsed())
    }

    fn is_overdue(&self) -> bool {
        let own = self.started + self.limit;
        Instant::now() >= self.context.member.deadline(self.last_step, own)
    }

    /// Waits even if the job is cancelled, since the other volumes rely on the pause. If the time
    /// runs out, the backups of those volumes fail.
    fn wait_for_other_volumes(&self) {
        let member = self.context.member;
        let deadline = member.deadline(self.last_step, self.started + self.limit);
        let _ = member.meet(self.last_step, false, |_| {
            if Instant::now() < deadline {
                Ok(())
            } else {
                Err(JobError::PauseLimit(self.limit))
            }
        });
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
        self.wait_for_other_volumes();
        // `wait` first closes the guard's standard input, which makes the guard thaw the pods and
        // exit.
        let _ = self.guard.wait();
        thaw(&self.record);
        self.excuse_probes(Duration::ZERO);
    }
}

fn wait_for_permit(context: &Context<'_>) -> Result<Arc<Permit>, JobError> {
    let started = Instant::now();
    while started.elapsed() < MAX_WAIT {
        context.control.check_cancelled()?;
        if let Some(permit) = context.pausing.try_acquire(context.member) {
            return Ok(permit);
        }
        std::thread::sleep(POLL);
    }
    Err(JobError::Stalled("another backup".to_owned()))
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

/// Thaws the cgroups of every record in the run directory.
pub(crate) fn thaw_all(run_dir: &Path) {
    for entry in fs::read_dir(run_dir).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(RECORD) {
            thaw(&entry.path());
        }
    }
}

/// Thaws the cgroups that the file `record` lists, and deletes the file.
fn thaw(record: &Path) {
    for cgroup in fs::read_to_string(record).unwrap_or_default().lines() {
        Hierarchy::detect().thaw(cgroup);
    }
    let _ = fs::remove_file(record);
}
