//! Reads the *revocation* in a node's Lease: an annotation that lists pods as stopped.
//!
//! A pod can opt in to *fencing*. Its node then promises to stop the pod if the node cannot renew
//! its Lease before a deadline. Once that deadline has passed, the leader writes the revocation.

use std::sync::Arc;

use caravel_api::{Kind, ObjectName};
use caravel_pod::fencing::Revocation;
use caravel_store::Entry;
use k8s_openapi::api::coordination::v1::Lease;

use crate::cluster::Cluster;
use crate::engine::controller::Changed;
use crate::node::fields::LEASES;
use crate::query::mentions;

/// The node's revocation, unless the node has renewed its Lease since the revocation was written.
pub(crate) fn of_silent_node(cluster: &Cluster, node: &str) -> Option<Revocation> {
    let entry = cluster
        .entry(&Lease::resource_type().key(LEASES, node))
        .filter(is_revoked)?;
    Revocation::of_silent_node(&*entry.decode::<Lease>().ok()?)
}

/// An event handler for Leases. It returns the node's name if the Lease has a revocation, or had
/// one before the change. `LEASES` is the namespace of the nodes' Leases.
pub(crate) fn changed_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    let matters = changed.meta().namespace == LEASES
        && (is_revoked(changed.entry) || changed.previous.is_some_and(is_revoked));
    Vec::from_iter(matters.then(|| ObjectName::cluster(changed.meta().name.as_str())))
}

/// Whether the Lease's JSON contains the annotation's key. This text search avoids decoding the
/// Leases that have no revocation.
pub(super) fn is_revoked(lease: &Arc<Entry>) -> bool {
    mentions::word(lease, Revocation::KEY)
}
