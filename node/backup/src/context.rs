//! The inputs of a running *job*, which backs up, restores or moves one local volume: its node, its
//! volume, and its cancellation and progress.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use caravel_backup::job::Volume;
use caravel_node_state::pods::Pods;
use caravel_runtime::Qos;
use caravel_runtime::cgroup::{Hierarchy, pod_group};
use caravel_volumes::local_path::{DIRECTORY, moved};
use parking_lot::Mutex;

use crate::error::{JobError, io};
use crate::group::{Member, PauseLock, Step};

/// A waiting job checks this often whether it was cancelled.
pub(crate) const POLL: Duration = Duration::from_millis(50);

/// The settings and the state of the node that runs the job.
pub struct Node {
    pub data_dir: PathBuf,
    pub kubelet_dir: PathBuf,
    pub run_dir: PathBuf,
    pub cgroup_parent: String,
    /// Maps the capacity of the data directory's file system to its eviction threshold, both in
    /// bytes.
    pub disk_reserve: Arc<dyn Fn(u64) -> u64 + Send + Sync>,
    pub pods: Pods,
}

/// Lets the request handler cancel a job and read its progress.
#[derive(Default)]
pub struct Control {
    is_cancelled: AtomicBool,
    progress: Mutex<String>,
}

impl Control {
    pub fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    pub fn progress(&self) -> String {
        self.progress.lock().clone()
    }

    pub(crate) fn set_progress(&self, progress: impl Into<String>) {
        *self.progress.lock() = progress.into();
    }

    pub(crate) fn check_cancelled(&self) -> Result<(), JobError> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(JobError::Cancelled);
        }
        Ok(())
    }
}

pub(crate) struct Context<'a> {
    pub node: &'a Node,
    pub volume: &'a Volume,
    pub control: &'a Control,
    /// The job's place among the backups of the same pods' volumes.
    pub member: &'a Member,
    pub pausing: &'a PauseLock,
}

/// A pod that has the volume mounted and has running processes.
pub(crate) struct VolumeUser {
    pub uid: String,
    pub cgroup: String,
    pub processes: Vec<i32>,
}

impl Context<'_> {
    /// Waits until the backups of the pods' other volumes have reached `step` too. Returns whether
    /// this backup or one of those objects there.
    pub fn meet(&self, step: Step, objects: bool) -> Result<bool, JobError> {
        let started = Instant::now();
        self.member.meet(step, objects, |volume| {
            // The minutes are shown, because a job whose message never changes counts as stuck.
            let minutes = started.elapsed().as_secs() / 60;
            let message = format!(
                "waiting for the backup of the pod's volume {volume} ({minutes} min so far)"
            );
            self.control.set_progress(message);
            self.control.check_cancelled()
        })
    }

    /// Returns the volume's directory on this node. If the node's data directory was moved after
    /// the volume was created, this is the volume's new location.
    pub fn volume_directory(&self) -> Result<PathBuf, JobError> {
        let path = Path::new(&self.volume.path);
        if !path.is_absolute() || !path.parent().is_some_and(|root| root.ends_with(DIRECTORY)) {
            return Err(JobError::NotAVolume(self.volume.path.clone()));
        }
        let moved = moved::find(&self.node.data_dir.join(DIRECTORY), path);
        // A volume below a StorageClass's `nodePath` is not in the data directory, so it never
        // moves.
        let path = moved
            .filter(|_| self.volume.node_path.is_none())
            .unwrap_or(path.to_owned());
        if !path.is_dir() {
            return Err(JobError::NoDirectory(path));
        }
        Ok(path)
    }

    /// Finds the pods that use the volume. It reads the disk and the cgroups, so it also finds pods
    /// that were deleted from the API.
    pub fn users(&self) -> Result<Vec<VolumeUser>, JobError> {
        let pods = match std::fs::read_dir(self.node.kubelet_dir.join("pods")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            pods => pods.map_err(io("list the pods"))?,
        };
        let mount = Path::new("volumes/kubernetes.io~local-volume").join(&self.volume.name);
        let mut users = Vec::new();
        for pod in pods
            .flatten()
            .filter(|pod| pod.path().join(&mount).exists())
        {
            for qos in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
                let uid = pod.file_name().to_string_lossy().into_owned();
                let cgroup = pod_group(&self.node.cgroup_parent, qos, &uid);
                let processes = Hierarchy::detect().processes(&cgroup);
                if !processes.is_empty() {
                    users.push(VolumeUser {
                        uid,
                        cgroup,
                        processes,
                    });
                }
            }
        }
        Ok(users)
    }
}
