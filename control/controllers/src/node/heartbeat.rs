//! Decides when a node's heartbeats are overdue. A heartbeat is a change of its Lease, or of its Ready condition's `lastHeartbeatTime`.
//!
//! Both count from when the leader saw the change, because the node's clock may be wrong. Other writes to the Node are not heartbeats.

use caravel_api::{Kind, ObjectMetaExt, Revision, time};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use crate::cluster::Cluster;
use crate::engine::action::Plan;
use crate::engine::controller::ReconcileContext;
use crate::node::health::{LEASES, condition};

/// The time after which the node counts as unreachable. Keeps the timer of the status heartbeat running in `plan`.
pub(super) fn deadline(
    cluster: &Cluster,
    node: &Node,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) -> Timestamp {
    let name = node.metadata.name();
    let seen = |key| {
        cluster
            .entry(&key)
            .map(|entry| (context.seen)(entry.revision))
    };
    // The oldest revision counts as seen when nodes could last begin to write, as after an election.
    let renewed = seen(Lease::resource_type().key(LEASES, name))
        .unwrap_or_else(|| (context.seen)(Revision(0)));
    let changed = seen(Node::resource_type().key("", name)).unwrap_or(context.now);

    let stamp = condition(node, "Ready")
        .and_then(|ready| ready.last_heartbeat_time.as_ref())
        .or(node.metadata.creation_timestamp.as_ref());
    let timer = format!(
        "status after {}",
        stamp.map_or(0, |stamp| stamp.0.as_second())
    );
    let unchanged = context.last.waited.get(&timer).copied().unwrap_or_default();
    plan.waits.insert(timer);
    let reported = changed.min(time::after(context.now, -unchanged.as_secs().cast_signed()));

    time::after(renewed.max(reported), context.settings.node_grace_seconds)
}
