//! Computes how many bytes a transaction adds to the datastore, and which priority it has when the
//! datastore's quota is nearly used up.
//!
//! A write of a higher priority may use more of the quota. From lowest to highest, they are:
//!
//! - `Ordinary`: any other write.
//! - `Small`: a client's small update.
//! - `Healing`: a controller's write, which keeps a workload running.
//! - `Status`: a write that existing pods or deletions need to make progress.
//! - `System`: a write outside the tenants' namespaces.

use super::limit::Priority;
use caravel_api::{Key, Meta};
use caravel_auth::UserInfo;
use caravel_store::usage::{LEASES, footprint};
use caravel_store::{Change, Snapshot, Txn};

/// The most bytes that a client's write may add and still get a priority above `Ordinary`. A new
/// Lease, a join token, a certificate request, or an edit such as scaling adds less than this.
const MAX_SMALL_WRITE_BYTES: u64 = 8 << 10;
const EVENTS: &str = "/registry/core/events/";
const RESOURCE_QUOTAS: &str = "/registry/core/resourcequotas/";

/// The origin of a write, which affects its priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Author {
    /// A server that writes its built-in objects, without which it cannot start.
    Server,
    /// A built-in controller or the scheduler.
    Controller,
    Node,
    Client,
}

impl Author {
    /// `has_epoch` is true for a write that is tied to the leader's term. Controllers and the
    /// scheduler make such writes. `is_request` is true for a write that arrived as an API request.
    pub(crate) fn of(user: &UserInfo, has_epoch: bool, is_request: bool) -> Self {
        if has_epoch {
            Self::Controller
        } else if user.as_node().is_some() {
            Self::Node
        } else if !is_request && *user == UserInfo::apiserver() {
            Self::Server
        } else {
            Self::Client
        }
    }
}

pub(super) struct Growth {
    pub namespace: String,
    pub bytes: u64,
    pub priority: Priority,
}

impl Growth {
    /// Returns `None` for a write that is always admitted. The transaction's first change is the
    /// object itself. Any further changes record the object's allocated addresses and the usage of
    /// ResourceQuotas.
    pub(super) fn of(txn: &Txn, author: Author, snapshot: &Snapshot) -> Option<Self> {
        let Change::Put { key, object, .. } = txn.changes.first()? else {
            return None;
        };
        let old = snapshot.entry(key);
        let begins_deletion = object.meta.is_terminating()
            && old.as_ref().is_some_and(|old| !old.meta.is_terminating());
        // Marking an object for deletion adds a few bytes, but is the way to free space.
        if begins_deletion || author == Author::Server {
            return None;
        }
        let bytes = txn
            .changes
            .iter()
            .map(|change| added(change, snapshot))
            .sum();
        (bytes > 0).then(|| Self {
            namespace: object.meta.namespace.clone(),
            bytes,
            priority: priority(author, key, &object.meta, old.is_some(), bytes),
        })
    }
}

/// The bytes by which a change increases the usage of the quota.
fn added(change: &Change, snapshot: &Snapshot) -> u64 {
    let Change::Put { key, object, .. } = change else {
        return 0;
    };
    let old = snapshot.entry(key).map_or(0, |old| old.footprint());
    footprint(key, object).saturating_sub(old)
}

/// Chooses the priority of a write that adds `bytes`. The first arm that matches decides.
fn priority(author: Author, key: &Key, meta: &Meta, is_update: bool, bytes: u64) -> Priority {
    let is_system = matches!(&*meta.namespace, "kube-system" | "kube-node-lease");
    let is_cluster_scoped = meta.namespace.is_empty();
    match (author, key.kind_prefix()) {
        // Nothing depends on Events, so they get no priority from any author.
        (_, EVENTS) => Priority::Ordinary,
        // A node writes its own Node and Lease, and otherwise the status of its pods.
        (Author::Node, _) if is_system || is_cluster_scoped => Priority::System,
        (Author::Node, _) => Priority::Status,
        // A controller's write is `Healing`, unless it maintains the cluster itself or advances a
        // deletion.
        (Author::Controller, _) if is_system || (is_cluster_scoped && is_update) => {
            Priority::System
        }
        (Author::Controller, _) if meta.is_terminating() => Priority::Status,
        (Author::Controller, _) => Priority::Healing,
        // The remaining writes are those of clients. Only a small one can get a higher priority.
        _ if bytes > MAX_SMALL_WRITE_BYTES => Priority::Ordinary,
        _ if is_system => Priority::System,
        (_, RESOURCE_QUOTAS) => Priority::Status,
        (_, LEASES) => Priority::Small,
        _ if is_update || is_cluster_scoped => Priority::Small,
        // The client creates an object in a tenant's namespace.
        _ => Priority::Ordinary,
    }
}
