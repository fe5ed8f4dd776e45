//! The record of an *operation* on a local volume: a backup, a listing of backups, a verification,
//! a restore or a move. The Raft leader carries it out.
//!
//! The record is JSON in an annotation of the PersistentVolume, which ordinary users and nodes
//! cannot write. A restore or a move fills a new directory, called the *copy*, and then switches
//! the volume to it.

use caravel_api::storage::annotation;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde::{Deserialize, Serialize};

use crate::job::{Backup, VerifiedCopy};

/// The annotation for the current or most recent operation that is not a listing.
pub const OPERATION: &str = "caravel.io/volume-operation";
/// The annotation for a listing of backups, which may run at the same time as another operation.
pub const LISTING: &str = "caravel.io/backup-listing";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    /// A random ID, which is also part of the name of the copy's directory.
    pub id: u32,
    pub request: Request,
    /// The node that reads the repository or receives the copy.
    pub node: String,
    pub phase: Phase,
    /// The progress, the result or the error.
    #[serde(default)]
    pub message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub updated: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<VerifiedCopy>,
    /// The volume's node and path before it switched to the copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<(String, String)>,
    /// The result of a listing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<Backup>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Backup,
    List,
    /// Restores a backup to a scratch directory on the operation's node. If `backup` is `None`, the
    /// volume's newest backup is used.
    Verify {
        backup: Option<String>,
    },
    Restore {
        backup: String,
    },
    Move,
}

impl Request {
    pub fn annotation(&self) -> &'static str {
        if *self == Self::List {
            LISTING
        } else {
            OPERATION
        }
    }

    pub fn name(&self) -> &'static str {
        match self {
            Self::Backup => "Backup",
            Self::List => "List",
            Self::Verify { .. } => "Verify",
            Self::Restore { .. } => "Restore",
            Self::Move => "Move",
        }
    }
}

/// The phases in order. A backup, a listing and a verification finish after `Running`, and a
/// restore skips `Copying`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The operation does the work that is possible while the volume's pods still run.
    Running,
    /// The pods that use the volume are being stopped.
    Stopping,
    /// The data is being copied to the new node.
    Copying,
    /// The PersistentVolume is being changed to point at the copy.
    Switching,
    /// The volume uses the copy, and its old directory is being cleaned up.
    Cleaning,
    Succeeded,
    Failed,
}

impl Operation {
    pub fn new(id: u32, request: Request, node: &str) -> Self {
        Self {
            id,
            request,
            node: node.to_owned(),
            phase: Phase::Running,
            message: "waiting for the leader".to_owned(),
            updated: None,
            copy: None,
            source: None,
            backups: Vec::new(),
        }
    }

    /// Reads the operation from the annotation `key`, which is [`OPERATION`] or [`LISTING`].
    /// A record that is malformed, or that belongs in the other annotation, is ignored.
    pub fn of(volume: &PersistentVolume, key: &str) -> Option<Self> {
        let json = annotation(&volume.metadata, key)?;
        let operation: Self = serde_json::from_str(json).ok()?;
        let is_in_its_annotation = operation.request.annotation() == key;
        is_in_its_annotation.then_some(operation)
    }

    /// Writes the operation to its annotation of `volume`.
    pub fn write_to(&self, volume: &mut PersistentVolume) {
        let text = serde_json::to_string(self).unwrap_or_default();
        let annotations = volume.metadata.annotations.get_or_insert_default();
        annotations.insert(self.request.annotation().to_owned(), text);
    }

    pub fn is_active(&self) -> bool {
        !matches!(self.phase, Phase::Succeeded | Phase::Failed)
    }
}

/// Whether the volume's directory is about to be replaced, so that no new pod may use it.
pub fn is_held(volume: &PersistentVolume) -> bool {
    let phase = Operation::of(volume, OPERATION).map(|operation| operation.phase);
    matches!(
        phase,
        Some(Phase::Stopping | Phase::Copying | Phase::Switching)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_record_survives_a_round_trip() {
        let text = include_str!("../../../../tests/upgrade/volume-backups/operation.json").trim();
        let mut volume = PersistentVolume::default();
        serde_json::from_str::<Operation>(text)
            .unwrap()
            .write_to(&mut volume);
        assert_eq!(annotation(&volume.metadata, OPERATION), Some(text));
    }
}
