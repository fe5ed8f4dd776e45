//! Reads the revocation that fencing writes into a node's Lease (see `fencing`), without decoding
//! the Leases that have none.

use std::sync::Arc;

use caravel_api::{Kind, ObjectName};
use caravel_pod::fencing::Revocation;
use caravel_store::Entry;
use k8s_openapi::api::coordination::v1::Lease;

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::node::fields::LEASES;
use crate::query::mentions;

/// The node's revocation, unless the node has renewed its Lease since.
pub(crate) fn of_silent_node(cluster: &Cluster, node: &str) -> Option<Revocation> {
    let entry = cluster
        .entry(&Lease::resource_type().key(LEASES, node))
        .filter(is_revoked)?;
    Revocation::of_silent_node(&*entry.decode::<Lease>().ok()?)
}

/// A wake that returns the node of a Lease that has or had a revocation.
pub(crate) fn changed_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    let matters = changed.meta().namespace == LEASES
        && (is_revoked(changed.entry) || changed.previous.is_some_and(is_revoked));
    Vec::from_iter(matters.then(|| ObjectName::cluster(changed.meta().name.as_str())))
}

pub(super) fn is_revoked(lease: &Arc<Entry>) -> bool {
    mentions::word(lease, Revocation::KEY)
}
