//! The jobs that the Raft leader sends to a node to back up, restore or move a local volume.
//! Each job can safely be repeated, and is cancelled when its connection closes.
//!
//! Nodes make backups with restic, which stores data in *pack* files in a repository. A move
//! exports the volume from one node as a tar archive, and imports it on another.
//!
//! A request's body is one [`Job`] on a line, followed by the archive for an import. The response
//! has one [`Report`] on each line, except that the response to an export is the archive.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::retention::Retention;

pub const PATH: &str = "/volumeJobs";
/// The limit for a line of a request or response, in bytes.
pub const MAX_LINE: usize = 1 << 20;
/// The most backups that [`Work::List`] returns. It returns the newest.
pub const MAX_LISTED: usize = 800;
/// The keys of the StorageClass's backup Secret that are passed to restic as environment variables.
pub const S3_VARIABLES: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_DEFAULT_REGION",
];

#[derive(Serialize, Deserialize)]
pub struct Job {
    pub node: String,
    pub volume: Volume,
    pub work: Work,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Volume {
    /// The name of the PersistentVolume.
    pub name: String,
    pub path: String,
    /// The parameter `nodePath` of the volume's StorageClass, if it had one.
    pub node_path: Option<String>,
    pub capacity: u64,
    /// The name of the directory that a restore or an import creates.
    pub copy: String,
    #[serde(default)]
    pub class: Option<String>,
    #[serde(default)]
    pub access_modes: Vec<String>,
    /// For a backup, the class's [`crate::Policy::recorded_settings`].
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
pub enum Work {
    Backup {
        repository: Repository,
        retention: Retention,
        /// The longest time for which the volume's pods may be frozen to get a consistent backup.
        max_pause: Duration,
        /// Whether the PersistentVolume records an earlier backup in this repository. If so, an
        /// empty repository means that backups were lost, which is reported.
        #[serde(default)]
        has_backups: bool,
        /// A subset of the repository's packs to read and verify. If the node finds damage that a
        /// new backup can fix, it repairs the repository.
        #[serde(default)]
        read_data: Option<Subset>,
        /// Forces a new backup that reads every file, because the last backup cannot be trusted.
        #[serde(default)]
        saves_all_files: bool,
        /// The other volumes of this volume's pods, which get such a job at the same time. The node
        /// pauses the pods once for all of them.
        #[serde(default)]
        together_with: BTreeSet<String>,
    },
    List {
        repository: Repository,
    },
    /// Checks whether the repository exists, without opening it.
    Probe {
        repository: Repository,
    },
    Restore {
        repository: Repository,
        backup: String,
    },
    /// Restores a backup to a scratch directory, and deletes that directory again. If the volume
    /// has not changed since the backup, the restored files are compared with the volume.
    Verify {
        repository: Repository,
        /// `None` selects the volume's newest backup.
        #[serde(default)]
        backup: Option<String>,
    },
    /// Checks that the volume's directory exists.
    Find,
    /// Deletes the old directory that a restore has replaced. Fails if that directory is not empty.
    RemoveEmpty,
    /// Checks that the volume can be exported, and returns its size.
    CheckSource,
    /// Checks that this many bytes can be imported.
    CheckTarget {
        bytes: u64,
    },
    /// Waits until no pod uses the volume, and returns its checksum.
    Checksum,
    Export,
    Import {
        checksum: String,
        bytes: u64,
    },
}

impl Work {
    /// Whether the leader that sent this job can parse [`Report::Damaged`] and
    /// [`Outcome::Current`]. A leader of release 0.5.0 cannot parse them. Such a leader is
    /// recognized because it never sets `has_backups` or `read_data`, and never sends `Verify`.
    pub fn expects_checks(&self) -> bool {
        match self {
            Self::Backup {
                has_backups,
                read_data,
                ..
            } => *has_backups || read_data.is_some(),
            work => matches!(work, Self::Verify { .. }),
        }
    }
}

/// Part number `index`, counted from 1, when a repository's packs are split into `of` equal parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subset {
    pub index: u32,
    pub of: u32,
}

/// The restic repository of one PersistentVolumeClaim. It does not implement `Debug`, so that its
/// password is never logged.
#[derive(Serialize, Deserialize)]
pub struct Repository {
    /// The directory or S3 URL below which each claim has its repository.
    pub base: String,
    /// `NAMESPACE/CLAIM`
    pub claim: String,
    pub password: String,
    pub variables: BTreeMap<String, String>,
    /// A CA bundle, as PEM.
    pub ca: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    Progress(String),
    Done(Outcome),
    /// Sent before `Failed` if the job fails because existing backups cannot be restored. It is
    /// only sent if [`Work::expects_checks`] is true.
    Damaged,
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Outcome {
    Saved {
        backup: Backup,
        /// Whole sentences about problems that did not fail the backup, such as a long pause or a
        /// damaged repository. A node of release 0.5.0 sends only the reason why old backups were
        /// not removed.
        warning: Option<String>,
        /// Whether the node has checked that all packs of the backup exist. A node of release 0.5.0
        /// does not check that.
        #[serde(default)]
        checked: bool,
    },
    /// No backup was made, because the given earlier backup already has the volume's current
    /// content.
    Unchanged(Backup),
    /// Like `Unchanged`, but the node has also checked that all packs of the backup exist. It is
    /// only sent if [`Work::expects_checks`] is true.
    Current {
        backup: Backup,
        warning: Option<String>,
    },
    Verified {
        backup: Backup,
        /// Whether the restored files were compared with the volume and found equal. That is done
        /// only if the volume is unchanged since the backup.
        was_compared: bool,
    },
    Listed(Vec<Backup>),
    Probed {
        exists: bool,
    },
    Checked {
        bytes: u64,
    },
    Checksum {
        checksum: String,
        bytes: u64,
    },
    Copied(VerifiedCopy),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// restic's short ID of the snapshot.
    pub id: String,
    /// The name of the PersistentVolume that was backed up. If the claim was recreated since then,
    /// its current volume has another name.
    pub volume: String,
    /// The time on the clock of the node that made the backup. That clock may have been wrong, so
    /// backups are compared by [`Self::position`].
    pub time: Timestamp,
    /// A number above the position of every snapshot that the repository had before this backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<i64>,
    pub bytes: u64,
    /// How long the volume's pods were frozen for the backup.
    pub pause_ms: u64,
    /// The volume's capacity in bytes. Backups from release 0.5.0 lack this field and the next two.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub access_modes: Vec<String>,
    /// The class's [`crate::Policy::recorded_settings`] at the time of the backup.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, String>,
}

impl Backup {
    /// The backup's place in its repository. A later backup has a higher position.
    pub fn position(&self) -> i64 {
        position(self.time, self.sequence)
    }
}

/// A hybrid logical clock: a snapshot's time in microseconds, or its sequence number if that is
/// higher. Snapshots with and without a sequence number are thus on one scale.
pub fn position(time: Timestamp, sequence: Option<i64>) -> i64 {
    time.as_microsecond().max(sequence.unwrap_or(i64::MIN))
}

/// The directory that a restore or an import has filled, verified and flushed to disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedCopy {
    pub path: String,
    /// Whether a project quota limits the directory's size.
    pub has_quota: bool,
}
