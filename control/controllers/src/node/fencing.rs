//! Deletes the *fenced* pods of an unreachable node, so that they can be replaced elsewhere.
//!
//! A fenced pod has opted in to being stopped by its node if the node cannot renew its Lease in
//! time. The node lists these pods and the time limit in an annotation of the Lease ([`Coverage`]).
//! Once that time has passed, the pods count as stopped, and this controller *revokes* the Lease:
//! it replaces the annotation with a [`Revocation`].
//!
//! ```text
//! the Lease covers pod p for 20 s, and is not renewed for that long
//!   1. the Lease is revoked
//!   2. the node is tainted, so that no replacement pod is scheduled to it
//!   3. p is marked as failed and force-deleted
//! ```
//!
//! A revocation also lists the node's [`unstarted`] fenced pods, which no renewal has covered.
//!
//! Each step begins only once the result of the step before is stored.
//!
//! A renewal and a revocation can race, but only one succeeds, because both name the Lease's
//! resource version. A node whose write fails thereby learns of the revocation.

#[cfg(test)]
mod tests;
mod unstarted;

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::storage::claims_of;
use caravel_api::{Kind, ObjectMetaExt, ObjectName, time};
use caravel_pod::fencing::{Coverage, Revocation, TAINT};
use caravel_pod::status::{disrupted, is_terminal, phase};
use caravel_store::{Entry, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Taint};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};
use crate::node::fields::LEASES;
use crate::node::{pod_gc, pods_on, revocation};
use crate::query::mentions;
use crate::query::outline::outlines;

const IDENTITY: &str = "fencing-controller";

pub const CONTROLLER: Controller = Controller {
    name: "node-fencing",
    identity: IDENTITY,
    workers: 4,
    wakes: &[
        on::<Lease>(of_lease),
        on::<Node>(of_node),
        on::<Pod>(of_pod),
    ],
    reconcile,
};

/// Enqueues a node whose Lease has a coverage, or has or had a revocation. `mentions::word`
/// searches the stored JSON, which avoids decoding it.
fn of_lease(changed: &Changed<'_>) -> Vec<ObjectName> {
    if changed.meta().namespace == LEASES && mentions::word(changed.entry, Coverage::KEY) {
        return vec![ObjectName::cluster(changed.meta().name.as_str())];
    }
    revocation::changed_node(changed)
}

fn of_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    let matters =
        mentions::word(changed.entry, TAINT) || is_revoked(changed.cluster, &changed.meta().name);
    Vec::from_iter(matters.then(|| changed.name()))
}

/// Enqueues the node of a fenced pod, which may be unstarted. Also enqueues a node with a revocation
/// when one of its pods is deleted, because the revocation can be removed once its last pod is gone.
fn of_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    let is_deleted = changed.deleted || changed.meta().is_terminating();
    let matters = |node: &&String| {
        unstarted::may_be_fenced(changed.entry) || (is_deleted && is_revoked(changed.cluster, node))
    };
    let node = changed.meta().node.iter();
    node.filter(matters).map(ObjectName::cluster).collect()
}

fn is_revoked(cluster: &Cluster, node: &str) -> bool {
    let lease = cluster.entry(&Lease::resource_type().key(LEASES, node));
    lease.is_some_and(|lease| revocation::is_revoked(&lease))
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let is_silent = revocation::of_silent_node(cluster, &key.name).is_some();
    // A node is *silent* from the revocation until its next renewal. It may still be Ready, so
    // taint it before deleting any pod, or the replacements could be scheduled to it.
    if let Some(node) = cluster.get::<Node>(key)?
        && let Some(updated) = with_taint(&node, is_silent)
    {
        return Ok(Plan::of(vec![Action::update(&updated)]));
    }
    let mut plan = Plan::nothing();
    let Some(entry) = cluster.entry(&Lease::resource_type().key(LEASES, &key.name)) else {
        return Ok(plan);
    };
    let lease = entry.decode::<Lease>()?;
    let earlier = Revocation::of(&lease).unwrap_or_default();
    let mut pods = &unstarted::on(cluster, &key.name)? - &earlier.pods;
    let mut wait_seconds = unstarted::SILENCE_SECONDS;
    if let Some(coverage) = Coverage::of(&lease).filter(|coverage| !coverage.pods.is_empty()) {
        pods.extend(coverage.pods);
        wait_seconds = coverage.seconds.into();
    }
    if !pods.is_empty() {
        // The time counts from when this leader saw the renewal, since the node's clock may be
        // wrong.
        let written = (context.first_seen)(entry.revision);
        let expiry = time::after(written, wait_seconds);
        if expiry <= context.now {
            // If the last write was a revocation, the node had been silent before that too.
            let before = if is_silent { earlier.seconds } else { 0 };
            let since = u32::try_from(context.now.as_second() - written.as_second());
            let seconds = before.saturating_add(since.unwrap_or(u32::MAX));
            let revoked_lease = revoked(cluster, &lease, &pods, seconds)?;
            return Ok(Plan::of(vec![Action::update(&revoked_lease)]));
        }
        plan.again(expiry);
    }
    let Some(revocation) = Revocation::of(&lease) else {
        return Ok(plan);
    };
    delete_fenced_pods(cluster, &key.name, &revocation, context.now, &mut plan);
    // Remove the revocation once its pods are gone and the node has renewed its Lease.
    if plan.actions.is_empty() && !is_silent {
        plan.push(Action::update(&without_revocation(&lease)));
    }
    Ok(plan)
}

/// Adds the deletion of each pod that the revocation lists to `plan`.
fn delete_fenced_pods(
    cluster: &Cluster,
    node: &str,
    revocation: &Revocation,
    now: Timestamp,
    plan: &mut Plan,
) {
    for entry in pods_on(cluster, node) {
        if !revocation.pods.contains(entry.meta.uid.as_str()) {
            continue;
        }
        // An outline is a pod that is decoded without its large fields.
        if let Some(pod) = outlines::<Pod, _>([entry]).next() {
            // A refused write for one pod must not stop the actions for the other pods.
            plan.isolate(deletion_actions(entry, &pod, node, now));
        }
    }
}

fn without_revocation(lease: &Lease) -> Lease {
    let mut lease = lease.clone();
    let annotations = lease.metadata.annotations.get_or_insert_default();
    annotations.remove(Revocation::KEY);
    lease
}

/// The Lease with a revocation in place of its coverage. The revocation also lists the volumes that
/// only the stopped pods use. Those volumes can safely be attached elsewhere. The node has been
/// silent for `seconds`.
fn revoked(
    cluster: &Cluster,
    lease: &Lease,
    stopped: &BTreeSet<String>,
    seconds: u32,
) -> Result<Lease, Undecodable> {
    // The Lease may still have an earlier revocation, whose pods and volumes are carried over.
    let earlier = Revocation::of(lease).unwrap_or_default();
    let pods = stopped | &earlier.pods;
    let (mut released_volumes, mut volumes_in_use) = (earlier.volumes, BTreeSet::new());
    for entry in pods_on(cluster, lease.metadata.name()) {
        let pod = entry.decode::<Pod>()?;
        if pods.contains(pod.metadata.uid()) {
            released_volumes.extend(volumes(cluster, &pod)?);
        } else if !is_terminal(&pod) {
            volumes_in_use.extend(volumes(cluster, &pod)?);
        }
    }
    let revocation = Revocation {
        volumes: &released_volumes - &volumes_in_use,
        pods,
        seconds,
    };
    let mut lease = lease.clone();
    // The missing holder marks the node as silent. The node's next renewal sets the holder again.
    lease.spec.get_or_insert_default().holder_identity = None;
    let annotations = lease.metadata.annotations.get_or_insert_default();
    annotations.remove(Coverage::KEY);
    annotations.insert(
        Revocation::KEY.into(),
        serde_json::json!(revocation).to_string(),
    );
    Ok(lease)
}

/// The names of the pod's PersistentVolumes.
fn volumes(cluster: &Cluster, pod: &Pod) -> Result<BTreeSet<String>, Undecodable> {
    let mut names = BTreeSet::new();
    for claim in claims_of(pod) {
        let claim = cluster
            .get::<PersistentVolumeClaim>(&ObjectName::new(pod.metadata.namespace(), claim))?;
        names.extend(claim.and_then(|claim| claim.spec.as_ref()?.volume_name.clone()));
    }
    Ok(names)
}

/// The node with the fencing taint added or removed, or `None` if no change is needed.
fn with_taint(node: &Node, is_wanted: bool) -> Option<Node> {
    let mut taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
    if taints.any(|taint| taint.key == TAINT) == is_wanted {
        return None;
    }
    let mut node = node.clone();
    let taints = node
        .spec
        .get_or_insert_default()
        .taints
        .get_or_insert_default();
    taints.retain(|taint| taint.key != TAINT);
    if is_wanted {
        taints.push(taint());
    }
    Some(node)
}

fn taint() -> Taint {
    Taint {
        key: TAINT.into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    }
}

/// The actions that fail and delete a fenced pod. There are none for a pod that has succeeded, or
/// for one that was already force-deleted and only waits for a finalizer.
fn deletion_actions(entry: &Arc<Entry>, pod: &Pod, node: &str, now: Timestamp) -> Vec<Action> {
    // The grace period is unset until the pod's deletion begins, and is 0 after a forced deletion.
    let is_finished = match pod.metadata.deletion_grace_period_seconds {
        None => phase(pod) == "Succeeded",
        Some(grace) => grace == 0 && is_terminal(pod),
    };
    if is_finished {
        return Vec::new();
    }
    let message =
        format!("The lease of node {node} expired, so the pod has stopped and is deleted");
    let mut plan = Plan::nothing();
    pod_gc::fail_and_delete(
        entry,
        &disrupted(pod, "DeletionByFencing", &message, now),
        &mut plan,
    );
    plan.push(Action::Emit(EventRecord::warning(
        reference(pod),
        IDENTITY,
        "Fenced",
        message,
    )));
    plan.actions
}
