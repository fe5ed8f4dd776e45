//! The reasons why a job fails.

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
    #[error("restic's output is not that of version 0.14 or later")]
    Output,
    #[error("the directory {} does not exist: is its disk mounted?", .0.display())]
    NoDirectory(PathBuf),
    #[error(
        "the repository has keys or backups, but its config file was not found: restore that file, or move the repository away to start a new one"
    )]
    NoConfig,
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
    #[error("the holes in sparse files add up to {}, which is more than the volume's size", mib(*.0))]
    Sparse(u64),
    #[error("a pod still uses the volume")]
    InUse,
    #[error("the copy needs {}, but only {} are free above the eviction threshold", mib(*.needed), mib(*.free))]
    NoSpace { needed: u64, free: u64 },
    #[error("the copy differs from the source")]
    Mismatch,
}

impl JobError {
    /// Whether restic gave up because another process has locked the repository. Versions before 0.17 have no exit code for that.
    pub(crate) fn is_locked(&self) -> bool {
        matches!(self, Self::Program { output, .. } if output.contains("repository is already locked"))
    }
}

pub(crate) fn io<E: Into<std::io::Error>>(operation: &'static str) -> impl Fn(E) -> JobError {
    move |error| JobError::Io(operation, error.into())
}
