//! The requests by which the leader has a node work on a volume. Each can be repeated, and is cancelled when its connection closes.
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

#[derive(Clone, Serialize, Deserialize)]
pub struct Volume {
    /// The name of the PersistentVolume.
    pub name: String,
    pub path: String,
    pub node_path: Option<String>,
    pub capacity: u64,
    /// The name of the directory that a restore or an import creates.
    pub copy: String,
}

#[derive(Serialize, Deserialize)]
pub enum Work {
    Backup {
        repository: Repository,
        retention: Retention,
        max_pause: Duration,
    },
    List {
        repository: Repository,
    },
    Restore {
        repository: Repository,
        backup: String,
    },
    /// Checks that the volume's directory exists.
    Find,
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

/// One claim's repository. It has no `Debug`, so that it is never logged.
#[derive(Serialize, Deserialize)]
pub struct Repository {
    pub base: String,
    /// `NAMESPACE/CLAIM`
    pub claim: String,
    pub password: String,
    pub variables: BTreeMap<String, String>,
    /// PEM
    pub ca: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    Progress(String),
    Done(Outcome),
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// `warning` says why old backups were not removed.
    Saved {
        backup: Backup,
        warning: Option<String>,
    },
    /// This earlier backup has the volume's present content.
    Unchanged(Backup),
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
}

/// A complete directory that is flushed to its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedCopy {
    pub path: String,
    pub has_quota: bool,
}
