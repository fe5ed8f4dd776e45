//! The protocol with which a server searches a node's pod logs: `POST /searchLogs/NAMESPACE` with a
//! [`Request`]. The response has one [`Record`] per line.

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

/// Identifies the namespace to search. A node may still have logs from a deleted namespace of the
/// same name, and must not return those logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespace {
    pub name: String,
    pub uid: String,
    /// The namespace's `resourceVersion`. A pod that existed at this revision or later belongs to
    /// this namespace, and not to a deleted one.
    pub revision: u64,
    pub created: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Record {
    /// A matching line. Lines are sent newest first.
    Line(Line),
    /// The last record. A response without it is incomplete.
    End(Summary),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// Set if the search stopped early, so that more lines may match.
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
