//! The jobs that the leader sends to a node to work on a volume. Each can be repeated, and is
//! cancelled when its connection closes.
//!
//! A request's body is one [`Job`] on a line, followed by the archive for an import. The response is a [`Report`] on each line, or the
//! archive for an export.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::retention::Retention;

pub const PATH: &str = "/volumeJobs";
/// The limit for a line, in bytes.
pub const MAX_LINE: usize = 1 << 20;
/// A listing has the newest backups, up to this number.
pub const MAX_LISTED: usize = 800;
/// The keys of the Secret that restic gets as environment variables.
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
    pub node_path: Option<String>,
    pub capacity: u64,
    /// The name of the directory that a restore or an import creates.
    pub copy: String,
    #[serde(default)]
    pub class: Option<String>,
    #[serde(default)]
    pub access_modes: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Work {
    Backup {
        repository: Repository,
        retention: Retention,
        max_pause: Duration,
        /// The volume records a backup in this repository, so an empty repository is reported.
        #[serde(default)]
        has_backups: bool,
        /// The backup also reads this part of the repository's data, and repairs what a new backup can repair.
        #[serde(default)]
        read_data: Option<Subset>,
        /// Forces a new backup that reads every file, because the last one cannot be trusted.
        #[serde(default)]
        saves_all_files: bool,
    },
    List {
        repository: Repository,
    },
    Restore {
        repository: Repository,
        backup: String,
    },
    /// Restores a backup to a scratch directory, compares it with the volume if that is unchanged since, and deletes it.
    Verify {
        repository: Repository,
        /// The default is the volume's newest backup.
        #[serde(default)]
        backup: Option<String>,
    },
    /// Checks that the volume's directory exists.
    Find,
    /// Deletes the directory that a restore has replaced, and fails if it is not empty.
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
    /// Whether the leader that sent this can parse [`Report::Damaged`] and [`Outcome::Current`].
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

/// One of `of` equal parts of a repository's packs. `index` starts at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subset {
    pub index: u32,
    pub of: u32,
}

/// One claim's repository. It has no `Debug`, so that it is never logged.
#[derive(Serialize, Deserialize)]
pub struct Repository {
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
    /// Says that the failure that follows means that existing backups cannot be restored. A leader
    /// of 0.5.0 cannot parse this report, so it is only sent for a job with `has_backups`,
    /// `read_data` or [`Work::Verify`].
    Damaged,
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Outcome {
    Saved {
        backup: Backup,
        /// A node of 0.5.0 says only why old backups were not removed. Later ones send whole sentences, also about the pause and
        /// about damage to the repository.
        warning: Option<String>,
        /// The packs that the backup needs exist. A node of 0.5.0 does not check that.
        #[serde(default)]
        checked: bool,
    },
    /// This earlier backup has the volume's present content.
    Unchanged(Backup),
    /// As `Unchanged`, and the packs that the backup needs exist. It is only sent for a job with
    /// `has_backups` or `read_data`.
    Current {
        backup: Backup,
        warning: Option<String>,
    },
    Verified {
        backup: Backup,
        /// The volume was unchanged since the backup, and the restored files are equal to it.
        was_compared: bool,
    },
    Listed(Vec<Backup>),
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
    /// The PersistentVolume's name, which differs once the claim was created again.
    pub volume: String,
    pub time: Timestamp,
    pub bytes: u64,
    pub pause_ms: u64,
    /// The volume's size in bytes. Backups of 0.5.0 record neither it, nor the class, nor the access modes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub access_modes: Vec<String>,
}

/// A complete directory that is flushed to its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedCopy {
    pub path: String,
    pub has_quota: bool,
}
