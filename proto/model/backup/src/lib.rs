//! The types for backups, restores and moves of local volumes that the CLI, the Raft leader and
//! the nodes share (ADR 92). This crate does no I/O.

pub mod job;
pub mod operation;
mod policy;
mod retention;
pub mod status;

use caravel_api::storage::annotation;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;

pub use policy::{Policy, PolicyError, RECORDED_SETTINGS, REPOSITORY, SECRET, SETTINGS};
pub use retention::Retention;

/// On a PersistentVolume: everything that was written before this time is in a backup.
pub const LAST_BACKUP: &str = "caravel.io/last-backup";
/// On a PersistentVolume: the milliseconds for which its last backup paused its pods.
pub const LAST_PAUSE: &str = "caravel.io/last-backup-pause-ms";
/// On a PersistentVolumeClaim: somebody has decided whether the claim's backups are restored.
pub const RECOVERY: &str = "caravel.io/recovery";
/// The value of [`RECOVERY`] for a claim that starts with an empty volume.
pub const SKIPPED: &str = "skipped";

pub fn last_backup(volume: &PersistentVolume) -> Option<Timestamp> {
    annotation(&volume.metadata, LAST_BACKUP)?.parse().ok()
}

/// A size for messages, such as `12.5 MiB`.
pub fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
