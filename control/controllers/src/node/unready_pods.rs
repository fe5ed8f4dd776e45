//! Marks the pods of an unreachable or NotReady node as not ready, which removes them from their
//! Services.
//!
//! Upstream's `MarkPodsNotReady` runs once, when the node's condition changes. This code runs at
//! every reconcile, so it must remember that it has already marked all of the node's pods. A
//! recovering node may report a pod as ready before renewing its Lease or its own status, and
//! marking that pod again would make the pod's readiness flap.
//!
//! The controller remembers this in timers, which keep running for as long as every reconcile lists
//! them in `plan.running_timers`. With a grace period of 50 s:
//!
//! ```text
//!   0 s   the node is unreachable, and its ready pods are marked
//!   1 s   no pod is ready: the recovery timer starts
//! 100 s   the node reports a pod as ready: the heartbeat timer starts, and the pod is left alone
//! 150 s   the node is still unreachable: both timers stop, and the pod is marked again
//! ```

use std::sync::Arc;
use std::time::Duration;

use caravel_api::time;
use caravel_store::Entry;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::ReconcileContext;
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};
use crate::node::IDENTITY;
use crate::query::pod_summary::PodSummary;

/// Runs from when none of the node's pods is ready, while the controller waits for the node to
/// recover. Only its existence matters: it records that all pods were marked.
const RECOVERY_TIMER: &str = "recovery";
/// Runs from when a marked pod is ready again, while the controller waits for the node's next
/// heartbeat. It measures the grace period.
const HEARTBEAT_TIMER: &str = "heartbeat";

/// Marks the node's ready pods. A pod that becomes ready after all were marked is left alone for `grace_seconds`.
pub(super) fn reconcile(
    cluster: &Cluster,
    node: &str,
    grace_seconds: i64,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) {
    let timers = &context.last.timer_elapsed;
    let grace = Duration::from_secs(grace_seconds.unsigned_abs());
    let were_all_marked = timers.contains_key(RECOVERY_TIMER);
    let is_within_grace = timers
        .get(HEARTBEAT_TIMER)
        .is_none_or(|elapsed| *elapsed < grace);
    if !super::pods_on(cluster, node).any(is_ready) {
        plan.running_timers.insert(RECOVERY_TIMER.to_owned());
    } else if were_all_marked && is_within_grace {
        plan.running_timers
            .extend([RECOVERY_TIMER, HEARTBEAT_TIMER].map(str::to_owned));
    } else {
        mark(cluster, node, context.now, plan);
        // Requeue to confirm that all are marked, since changes to pods do not enqueue the node.
        plan.again(time::after(context.now, 1));
    }
}

fn is_ready(pod: &Arc<Entry>) -> bool {
    PodSummary::of(pod).is_some_and(|pod| pod.is_ready)
}

fn mark(cluster: &Cluster, node: &str, now: Timestamp, plan: &mut Plan) {
    let ready = super::pods_on(cluster, node).filter(|pod| is_ready(pod));
    for entry in ready {
        // `decoded` logs and skips a pod that cannot be decoded.
        let Some(pod) = decoded::<Pod, _>([entry]).next() else {
            continue;
        };
        let mut status = pod.status.clone();
        for condition in status
            .iter_mut()
            .flat_map(|status| status.conditions.iter_mut().flatten())
            .filter(|condition| condition.type_ == "Ready")
        {
            condition.status = "False".to_owned();
            condition.last_transition_time = Some(time::time(now));
        }
        // The Event is emitted only if the update succeeds, so an update that conflicts and is
        // retried is reported once. `isolate` keeps a failure from affecting the other pods'
        // updates.
        let event = EventRecord::warning(
            reference(&*pod),
            IDENTITY,
            "NodeNotReady",
            "Node is not ready",
        );
        let update = Action::update_stored_status(entry.clone(), status);
        plan.isolate([update, Action::Emit(event)]);
    }
}
