//! The status of a volume's backups, which the Raft leader keeps in an annotation of the
//! PersistentVolume. The status spans all backups, unlike the record of a single backup or restore,
//! which the next operation replaces.
//!
//! Backups are made with restic, which stores data in *pack* files in a repository.

use caravel_api::ObjectMetaExt as _;
use caravel_api::storage::annotation;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, Secret};
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::job::Subset;
use crate::last_backup;

pub const STATUS: &str = "caravel.io/backup-status";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// The last backup. `None` if there is none, or if it was made under release 0.5.0, which did
    /// not write this status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<LastBackup>,
    /// The part of the repository's data that was last read and verified. Backups read one part
    /// after another, so that all data is verified over time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read: Option<Read>,
    /// Set while backups are failing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
    /// Whether the last backup may be unusable, because a later backup or a verification has
    /// failed.
    pub is_in_doubt: bool,
    /// Why existing backups cannot be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// The warnings of the last backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LastBackup {
    pub id: String,
    /// The value of the annotation [`crate::LAST_BACKUP`] when this record was written.
    pub time: Timestamp,
    /// See [`crate::job::Backup::position`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<i64>,
    /// The StorageClass's repository at the time of the backup.
    pub repository: String,
    /// See [`password_digest`].
    pub password_digest: String,
    /// When a node last found all packs that the backup needs. Nodes of release 0.5.0 do not check
    /// that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checked: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    pub time: Timestamp,
    pub subset: Subset,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The time of the first of the consecutive failures.
    pub since: Timestamp,
    /// The reason for the latest failure.
    pub message: String,
}

impl Status {
    /// Reads the status.
    ///
    /// A leader of release 0.5.0 updates [`crate::LAST_BACKUP`] but not this status. If the two
    /// disagree, such a leader has made a newer backup. The record of the last backup, its warning
    /// and any earlier failure are then outdated, and are dropped.
    pub fn of(volume: &PersistentVolume) -> Self {
        let text = annotation(&volume.metadata, STATUS).unwrap_or_default();
        let mut status: Self = serde_json::from_str(text).unwrap_or_default();
        let annotated_time = last_backup(volume);
        if status.last.as_ref().map(|last| last.time) != annotated_time {
            status.last = None;
            status.warning = None;
            if let Some(time) = annotated_time {
                status.failure = status.failure.filter(|failure| failure.since >= time);
            }
        }
        status
    }

    /// Writes the status into the volume's annotation.
    pub fn write_to(&self, volume: &mut PersistentVolume) {
        let text = serde_json::to_string(self).unwrap_or_default();
        let annotations = volume.metadata.annotations.get_or_insert_default();
        annotations.insert(STATUS.to_owned(), text);
    }

    /// The repository of the last backup, if that is known and differs from `repository`.
    pub fn other_repository(&self, repository: &str) -> Option<&str> {
        let last = self.last.as_ref()?;
        (last.repository != repository).then_some(&last.repository)
    }
}

/// A value of a StorageClass's backup Secret. Trailing newlines are removed, because values often
/// come from files. An empty value counts as absent.
pub fn secret_value<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    let text = str::from_utf8(&secret.data.as_ref()?.get(key)?.0).ok()?;
    Some(text.trim_end_matches('\n')).filter(|text| !text.is_empty())
}

/// A digest that changes with the repository's password. It also depends on the Secret's UID, so
/// that someone who can only read PersistentVolumes cannot use the digest to test password guesses.
pub fn password_digest(secret: &Secret) -> Option<String> {
    let password = secret_value(secret, "password")?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, password.as_bytes());
    let digest = hmac::sign(&key, secret.metadata.uid().as_bytes());
    Some(hex::encode(&digest.as_ref()[..8]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LAST_BACKUP;

    const STORED: &str = include_str!("../../../../tests/upgrade/volume-backups/status.json");

    fn volume(last_backup: &str) -> PersistentVolume {
        let annotations = serde_json::json!({STATUS: STORED, LAST_BACKUP: last_backup});
        serde_json::from_value(serde_json::json!({"metadata": {"annotations": annotations}}))
            .unwrap()
    }

    #[test]
    fn a_stored_status_is_read_and_written_unchanged() {
        let mut volume = volume("2027-01-01T00:00:00Z");
        Status::of(&volume).write_to(&mut volume);
        assert_eq!(annotation(&volume.metadata, STATUS), Some(STORED.trim()));
    }

    #[test]
    fn a_backup_by_an_older_leader_outdates_the_status() {
        let status = Status::of(&volume("2027-01-09T00:00:00Z"));
        assert_eq!((status.last, status.failure), (None, None));
        assert!(status.warning.is_none() && status.damage.is_some());
    }
}
