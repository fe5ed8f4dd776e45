//! Decides when a node's heartbeats are overdue. A heartbeat is a change of its Lease, or of its
//! Ready condition's `lastHeartbeatTime`.
//!
//! Both count from when the leader saw the change, because the node's clock may be wrong. Other
//! writes to the Node are not heartbeats.
//!
//! The code keeps named *timers* between reconciles. A timer runs while consecutive plans list its
//! name in `waits`, and the next reconcile reads its elapsed time from `waited`.

use caravel_api::{Kind, ObjectMetaExt, Revision, time};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::Plan;
use crate::node::fields::{LEASES, condition};
use crate::node::revocation;

/// The names of timers. `HAS_LEASE` only records that the Lease has existed.
const HAS_LEASE: &str = "has a Lease";
const LOST_LEASE: &str = "lost its Lease";
const RECONNECTING: &str = "reconnecting";
/// After a restart, all nodes reconnect at once. A new leader adds this many seconds of grace for every
/// `RECONNECTING_NODES` nodes.
const RECONNECTING_SECONDS: i64 = 10;
const RECONNECTING_NODES: usize = 500;

/// The time after which the node counts as unreachable. The timers that this needs are kept running in `plan.waits`.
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
    let waited = &context.last.waited;
    // Starts a timer or keeps it running, and returns when it started.
    let mut run_timer = |timer: &str| {
        plan.waits.insert(timer.to_owned());
        let elapsed = waited.get(timer).copied().unwrap_or_default();
        time::after(context.now, -elapsed.as_secs().cast_signed())
    };
    // Revision 0 counts as seen when the store last began to accept writes, such as after an election.
    let writable = (context.seen)(Revision(0));
    let renewed = match seen(Lease::resource_type().key(LEASES, name)) {
        Some(renewed) => {
            run_timer(HAS_LEASE);
            // When fencing revokes a Lease, the leader itself writes to it, which is not a
            // heartbeat. Count from the last real renewal, which was `silence` seconds earlier.
            let silence = revocation::of_silent_node(cluster, name)
                .unwrap_or_default()
                .seconds;
            time::after(renewed, -i64::from(silence)).max(writable.min(renewed))
        }
        // The Lease was deleted. The node gets one grace period, since its next heartbeat creates the Lease again.
        None if waited.contains_key(HAS_LEASE) || waited.contains_key(LOST_LEASE) => {
            run_timer(LOST_LEASE).max(writable)
        }
        None => writable,
    };

    let changed = seen(Node::resource_type().key("", name)).unwrap_or(context.now);
    let stamp = condition(node, "Ready")
        .and_then(|ready| ready.last_heartbeat_time.as_ref())
        .or(node.metadata.creation_timestamp.as_ref())
        .map_or(0, |stamp| stamp.0.as_second());
    // The timer's name contains the heartbeat's timestamp, so it restarts when that changes.
    let reported = changed.min(run_timer(&format!("status of {stamp}")));

    let mut last_heartbeat = renewed.max(reported);
    let steps = cluster.count_of(Node::resource_type(), None) / RECONNECTING_NODES;
    if steps > 0 {
        last_heartbeat = last_heartbeat.max(time::after(
            run_timer(RECONNECTING),
            RECONNECTING_SECONDS * steps as i64,
        ));
    }
    time::after(last_heartbeat, context.settings.node_grace_seconds)
}
