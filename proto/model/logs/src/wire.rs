//! The protocol between a server and a node: `POST /searchLogs/NAMESPACE` with a [`Request`]. The
//! response has one [`Record`] per line.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::query::Query;
use crate::results::{Line, Truncated};

/// The first segment of the path.
pub const PATH: &str = "searchLogs";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub namespace: Namespace,
    pub query: Query,
}

/// Identifies the current namespace of this name, as opposed to a deleted one that had it before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespace {
    pub name: String,
    pub uid: String,
    /// Its `resourceVersion`. A pod that existed at this revision or later is of this namespace.
    pub revision: u64,
    pub created: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Record {
    /// Newest first.
    Line(Line),
    /// The last record. A response without it is incomplete.
    End(Summary),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    pub truncated: Option<Truncated>,
    pub scanned_bytes: u64,
}

impl Namespace {
    /// `None` if a field that the API server sets is missing.
    #[must_use]
    pub fn of(metadata: &ObjectMeta) -> Option<Self> {
        Some(Self {
            name: metadata.name.clone()?,
            uid: metadata.uid.clone()?,
            revision: metadata.resource_version.as_ref()?.parse().ok()?,
            created: metadata.creation_timestamp.as_ref()?.0,
        })
    }
}
