//! The *trial*: a throwaway container without an image, which checks that this machine can run
//! containers in its data directory. This module has the trial's inputs and errors.
//!
//! A separate process, `caravel shim trial`, creates the container, since libcontainer needs a
//! single-threaded process.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The oldest supported Linux version. It added `mount_setattr`, which libcontainer calls for every
/// mount.
pub const MINIMUM_KERNEL: (u32, u32) = (5, 12);

/// The inputs of a trial.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Trial {
    /// The node's data directory. It need not exist.
    pub data: PathBuf,
    /// The trial's cgroup is created below this cgroup, which must exist. The trial removes its own
    /// cgroup afterwards.
    pub cgroup_parent: String,
    /// Whether to test only that a root file system can be mounted. It is set if an external OCI
    /// runtime, such as crun, creates this node's containers.
    pub root_only: bool,
}

/// Why the trial failed. `Display` gives the cause, and [`TrialError::remedy`] says what to do.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TrialError {
    #[error("the kernel lacks the system call mount_setattr")]
    Kernel,
    #[error("the disk of {0} is full")]
    DiskFull(PathBuf),
    #[error("{0} cannot hold the writable layer of a container: {1}")]
    DataDirectory(PathBuf, String),
    #[error("the namespaces and cgroup of a pod cannot be created: {0}")]
    Sandbox(String),
    #[error("a container cannot be started: {0}")]
    Start(String),
}

impl TrialError {
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Kernel => "use Linux 5.12 or later",
            Self::DiskFull(_) => "free some space, or set node-data-dir to another disk",
            Self::DataDirectory(..) => {
                "set node-data-dir to a writable ext4, XFS or Btrfs file system; overlayfs, NFS and ZFS before 2.2 do not work"
            }
            Self::Sandbox(_) | Self::Start(_) => {
                "run as root with all capabilities and a writable /sys/fs/cgroup; in a container, make it privileged"
            }
        }
    }

    /// Classifies an error that occurred while the root file system in `data` was prepared or written.
    pub(crate) fn of_data(data: &Path, step: &str, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::DiskFull(data.into())
            }
            _ => Self::DataDirectory(data.into(), format!("{step}: {error}")),
        }
    }
}

/// A directory in the trial's only lower overlayfs layer. The container deletes this directory and
/// creates it again.
pub(crate) const REPLACED_DIRECTORY: &str = "replaced";

/// The trial container's only work, since it has no image and so no program. These writes make
/// overlayfs create a whiteout, an opaque directory and a new file, which not every file system
/// supports.
pub(crate) fn write_files(root: &Path) -> io::Result<()> {
    let directory = root.join(REPLACED_DIRECTORY);
    std::fs::remove_file(directory.join("file"))?;
    std::fs::remove_dir(&directory)?;
    std::fs::create_dir(&directory)?;
    std::fs::write(directory.join("file"), "written")
}
