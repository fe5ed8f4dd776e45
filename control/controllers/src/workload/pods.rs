//! The pods of an owner, and what their status says.

use caravel_api::{Kind, Uid};
pub use caravel_pod::status::*;
use caravel_store::{Snapshot, Undecodable};
use k8s_openapi::api::core::v1::Pod;
use std::sync::Arc;

/// Pods that have `owner` among their owners, whatever they look like.
pub fn owned_by(cluster: &Snapshot, owner: &Uid) -> Result<Vec<Arc<Pod>>, Undecodable> {
    let prefix = Pod::row().prefix(None).start;
    cluster
        .owned_by(owner)
        .filter(|entry| entry.key.kind_prefix() == prefix.as_str())
        .map(|entry| entry.decode::<Pod>())
        .collect()
}
