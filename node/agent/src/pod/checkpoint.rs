//! Records that a container's postStart hook is running, or that the container is being stopped.
//! The node daemon can then finish the hook or the stop after its own restart.
//!
//! The file `ID.post-start` exists while the hook runs, and `ID.stop` once a stop has begun. `ID`
//! is the container ID, and both files are in `containers/NAME` of the pod's directory. A container
//! from a release that wrote no such files has neither a hook nor a stop to finish. Writes are best
//! effort. The format is described in `docs/adr/013-*`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::observed::{KillRequest, Observed};

const POST_START: &str = "post-start";
const STOP: &str = "stop";

/// The contents of the stop file. For compatibility, fields may only be added, and need a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stopping {
    pub since: Timestamp,
    /// The grace period in seconds.
    pub grace: i64,
    pub message: String,
    /// The container restarts whatever its exit code.
    pub restarts: bool,
    /// The pod fails whatever the container's exit code.
    #[serde(default)]
    pub fails_pod: bool,
}

impl Stopping {
    /// Resumes the stop with the rest of its grace period, but at least two seconds. A clock that
    /// was set back does not prolong the grace period.
    fn resumed(self, now: Timestamp) -> KillRequest {
        let used = now.duration_since(self.since).as_secs().max(0);
        let remaining = self.grace.saturating_sub(used);
        let minimum = self.grace.min(2);
        KillRequest {
            message: self.message,
            grace: Some(remaining.max(minimum)),
            restarts: self.restarts,
        }
    }
}

/// The files of one run of a container. All methods block.
pub(super) struct Checkpoint {
    directory: PathBuf,
    id: String,
}

impl Checkpoint {
    pub fn new(pod_directory: &Path, container: &str, id: &str) -> Self {
        Self {
            directory: pod_directory.join("containers").join(container),
            id: id.to_owned(),
        }
    }

    fn path(&self, kind: &str) -> PathBuf {
        self.directory.join(format!("{}.{kind}", self.id))
    }

    /// Call this before the container starts. The file is not synced, because a power failure also terminates the container.
    pub fn begin_hook(&self) {
        let _ = File::create(self.path(POST_START));
    }

    pub fn finish_hook(&self) {
        let _ = fs::remove_file(self.path(POST_START));
    }

    /// Call this before the preStop hook and the stop signal.
    pub fn begin_stop(&self, stopping: &Stopping) {
        if let Err(error) = self.write_stop(stopping) {
            tracing::debug!(container = self.id, %error, "stop not recorded");
        }
    }

    fn write_stop(&self, stopping: &Stopping) -> io::Result<()> {
        let mut file = File::create(self.path(STOP))?;
        file.write_all(&serde_json::to_vec(stopping)?)?;
        if stopping.restarts || stopping.fails_pod {
            // The container may exit with 0 on the stop signal, and that exit code is stored on
            // disk. Sync this file too, or after a power failure the container would count as
            // completed.
            file.sync_all()?;
            File::open(&self.directory)?.sync_all()?;
        }
        Ok(())
    }

    fn stopping(&self) -> Option<Stopping> {
        serde_json::from_slice(&fs::read(self.path(STOP)).ok()?).ok()
    }

    pub fn remove(&self) {
        self.finish_hook();
        let _ = fs::remove_file(self.path(STOP));
    }
}

/// Adds the hooks and stops that the previous daemon left unfinished to the pod's observed state. A
/// container whose stop was unfinished is added to `observed.kill_requests`. This function blocks.
pub(super) fn restore(pod_directory: &Path, observed: &mut Observed, now: Timestamp) {
    // An attempt is one run of a container.
    for (name, attempts) in &mut observed.attempts {
        let Some(last) = attempts.last_mut() else {
            continue;
        };
        let checkpoint = Checkpoint::new(pod_directory, name, &last.id);
        if let Some(probes) = observed.probes.get_mut(&last.id) {
            probes.post_start_done = !checkpoint.path(POST_START).exists();
        }
        if let Some(stopping) = checkpoint.stopping() {
            last.must_restart = stopping.restarts;
            last.is_unfinished |= stopping.fails_pod;
            observed
                .kill_requests
                .insert(last.id.clone(), stopping.resumed(now));
        }
    }
}
