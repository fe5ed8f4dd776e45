//! The reasons why a *job* fails. A job is one step of backing up, restoring or moving a local
//! volume, which a node performs with restic or GNU tar.

use std::path::PathBuf;
use std::time::Duration;

use caravel_backup::mib;

#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error("the job was cancelled")]
    Cancelled,
    #[error("{0}: {1}")]
    Io(&'static str, std::io::Error),
    #[error(
        "{0} is not installed, or not on the daemon's PATH: backups need restic 0.14 or later, and moves need GNU tar"
    )]
    NotInstalled(String),
    #[error("{program} failed ({status}): {output}")]
    Program {
        program: String,
        status: std::process::ExitStatus,
        output: String,
    },
    #[error("{0} made no progress, and was stopped")]
    Stalled(String),
    #[error("{0} was killed, probably because it needs more than half of the node's memory")]
    Killed(String),
    #[error("earlier runs of {0} cannot be killed, because a file system does not respond")]
    Blocked(String),
    #[error("the directory {} does not respond: is its server running?", .0.display())]
    NoResponse(PathBuf),
    #[error("restic's output is not that of version 0.14 or later")]
    Output,
    #[error("the directory {} does not exist: is its disk mounted?", .0.display())]
    NoDirectory(PathBuf),
    #[error(
        "the repository has keys or backups, but its config file was not found: restore that file, or move the repository away to start a new one"
    )]
    NoConfig,
    #[error(
        "the repository's folder could not be listed: check the permission to list it and the region. Only restic 0.17 or later creates a repository without that"
    )]
    ListingFailed,
    #[error("the repository is damaged: {0}")]
    Damaged(String),
    #[error("the repository lacks data of the backup, although every file was saved again")]
    Incomplete,
    /// The "store" is the storage backend of the repository, such as an S3 bucket.
    #[error("the store accepted the backup, but does not list it")]
    NotListed,
    #[error(
        "the files that were restored from backup {0} differ from those of the unchanged volume"
    )]
    Differs(String),
    #[error("the repository has no backup of this volume")]
    NoBackups,
    #[error("{0:?} is not a directory of the local-path provisioner")]
    NotAVolume(String),
    #[error("this claim has no backup {0:?}")]
    NoBackup(String),
    #[error(
        "the last changes were not saved within {0:?}, so the pods were resumed: raise caravel.io/backup-max-pause"
    )]
    PauseLimit(Duration),
    #[error(
        "the volume changed while its pods were paused: a pod started, or another process writes to it"
    )]
    Changed,
    #[error(transparent)]
    NoView(#[from] ViewError),
    #[error("the holes in sparse files add up to {}, which is more than the volume's size", mib(*.0))]
    Sparse(u64),
    #[error("a pod still uses the volume")]
    InUse,
    #[error("the copy needs {}, but only {} are free above the eviction threshold", mib(*.needed), mib(*.free))]
    NoSpace { needed: u64, free: u64 },
    #[error("the copy differs from the source")]
    Mismatch,
}

/// Why a backup cannot record a *view* of the volume: a frozen image that restic uploads after the
/// pods have resumed. Without a view, the pods stay paused during the upload.
///
/// In the messages, "it" is the volume.
#[derive(Debug, thiserror::Error)]
pub enum ViewError {
    #[error("the list of its files exceeds {}", mib(*.0 as u64))]
    Size(usize),
    #[error("it contains a subvolume")]
    Subvolume,
    #[error("FUSE is not available on the node: {0}")]
    Fuse(std::io::Error),
    #[error("a copy of its changed files needs more than half of the disk's free space")]
    Space,
    #[error("a copy of its changed files takes longer than caravel.io/backup-max-pause allows")]
    Time,
    #[error("its changed files could not be copied: {0}")]
    Copy(std::io::Error),
    #[error("a file that was not copied changed during the upload")]
    Stale,
    #[error("another of their volumes needed that")]
    OtherVolume,
}

impl JobError {
    /// Whether restic gave up because another process has locked the repository. The output is
    /// searched, because restic before 0.17 has no exit code for that case.
    pub(crate) fn is_locked(&self) -> bool {
        matches!(self, Self::Program { output, .. } if output.contains("repository is already locked"))
    }

    /// Whether a disk or a quota was full. S3 has no standard error for a full bucket, so the list
    /// includes the messages of Ceph, MinIO and B2.
    pub(crate) fn is_full(&self) -> bool {
        let Self::Program { output, .. } = self else {
            return false;
        };
        let output = output.to_ascii_lowercase();
        [
            "no space left",
            "quota",
            "insufficient storage",
            "minimum free",
            "cap exceeded",
        ]
        .iter()
        .any(|sign| output.contains(sign))
    }

    /// Whether the failure shows that existing backups cannot be restored.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::NoConfig | Self::Damaged(_) | Self::Incomplete | Self::Differs(_)
        )
    }
}

pub(crate) fn io<E: Into<std::io::Error>>(operation: &'static str) -> impl Fn(E) -> JobError {
    move |error| JobError::Io(operation, error.into())
}
