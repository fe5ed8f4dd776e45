//! Reads the *revocation* in a node's Lease, without decoding the Leases that have none.
//!
//! A node promises to stop its *fenced* pods if it cannot renew its Lease in time. Once that time
//! has passed, the leader writes the revocation, an annotation that lists those pods as stopped.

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

/// An event handler that returns the node of a Lease that has or had a revocation.
pub(crate) fn changed_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    let matters = changed.meta().namespace == LEASES
        && (is_revoked(changed.entry) || changed.previous.is_some_and(is_revoked));
    Vec::from_iter(matters.then(|| ObjectName::cluster(changed.meta().name.as_str())))
}

pub(super) fn is_revoked(lease: &Arc<Entry>) -> bool {
    mentions::word(lease, Revocation::KEY)
}
