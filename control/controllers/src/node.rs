//! Node controllers: health, taint eviction, pod garbage collection and pod CIDR allocation.

pub mod cidr;
pub mod fencing;
pub(crate) mod fields;
pub mod health;
mod heartbeat;
#[cfg(test)]
mod lifecycle_tests;
pub mod pod_gc;
mod pod_status;
pub(crate) mod revocation;
pub mod taint_eviction;
pub mod terminated_pods;
pub(crate) mod unreachable;
mod unready_pods;
mod zone_rate_limit;

use std::sync::Arc;

use caravel_api::Kind;
use caravel_store::Entry;
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::Cluster;

/// The service account of the node health controller.
const IDENTITY: &str = "node-controller";

/// Returns the stored pods that are bound to `node`.
pub(crate) fn pods_on<'a>(
    cluster: &'a Cluster,
    node: &str,
) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
    let pod_keys = Pod::resource_type().prefix(None);
    cluster
        .on_node(node)
        .filter(move |entry| pod_keys.contains(&entry.key))
}
