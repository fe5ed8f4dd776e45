//! Decides when a node's heartbeats are overdue. A heartbeat is a change of the node's Lease, or of
//! the node's Ready condition's `lastHeartbeatTime`.
//!
//! A heartbeat's time is the moment when the leader saw the change, because the node's clock may be
//! wrong. Other writes to the Node are not heartbeats.
//!
//! Each reconcile of a node returns a plan. A *timer* runs as long as consecutive plans list its
//! name in `running_timers`, and the next reconcile reads the time from `timer_elapsed`.

use caravel_api::{Kind, ObjectMetaExt, Revision, time};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::Plan;
use crate::node::fields::{LEASES, condition};
use crate::node::revocation;

/// The names of timers. The elapsed time of `HAS_LEASE` is not used: that timer only records that
/// the Lease has existed.
const HAS_LEASE: &str = "has a Lease";
const LOST_LEASE: &str = "lost its Lease";
const RECONNECTING: &str = "reconnecting";
/// After a restart of the servers, all nodes reconnect at once. A new leader adds this many seconds
/// of grace for every `RECONNECTING_NODES` nodes.
const RECONNECTING_SECONDS: i64 = 10;
const RECONNECTING_NODES: usize = 500;

/// Returns the time after which the node counts as unreachable. It adds the timers that must keep
/// running to `plan.running_timers`.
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
            .map(|entry| (context.first_seen)(entry.revision))
    };
    let waited = &context.last.timer_elapsed;
    // Starts a timer or keeps it running, and returns when it started.
    let mut run_timer = |timer: &str| {
        plan.running_timers.insert(timer.to_owned());
        let elapsed = waited.get(timer).copied().unwrap_or_default();
        time::after(context.now, -elapsed.as_secs().cast_signed())
    };
    // For revision 0, `first_seen` returns when the store last began to accept writes, such as
    // after an election. No node could send a heartbeat just before then.
    let writable_since = (context.first_seen)(Revision(0));
    let renewed = match seen(Lease::resource_type().key(LEASES, name)) {
        Some(renewed) => {
            run_timer(HAS_LEASE);
            // The leader itself writes to the Lease of a silent node, to record that the node's
            // fenced pods (those that may run only while the Lease is renewed) have expired. That
            // write is not a heartbeat. So count from the last real renewal, which was `silence`
            // seconds earlier, but not from before `writable_since`.
            let silence = revocation::of_silent_node(cluster, name)
                .unwrap_or_default()
                .seconds;
            time::after(renewed, -i64::from(silence)).max(writable_since.min(renewed))
        }
        // The Lease was deleted. The node gets one grace period, since its next heartbeat creates the Lease again.
        None if waited.contains_key(HAS_LEASE) || waited.contains_key(LOST_LEASE) => {
            run_timer(LOST_LEASE).max(writable_since)
        }
        None => writable_since,
    };

    let changed = seen(Node::resource_type().key("", name)).unwrap_or(context.now);
    let stamp = condition(node, "Ready")
        .and_then(|ready| ready.last_heartbeat_time.as_ref())
        .or(node.metadata.creation_timestamp.as_ref())
        .map_or(0, |stamp| stamp.0.as_second());
    // The timer's name contains the heartbeat's timestamp, so a new heartbeat starts a new timer.
    let reported = changed.min(run_timer(&format!("status of {stamp}")));

    let mut last_heartbeat = renewed.max(reported);
    let grace_steps = cluster.count_of(Node::resource_type(), None) / RECONNECTING_NODES;
    if grace_steps > 0 {
        last_heartbeat = last_heartbeat.max(time::after(
            run_timer(RECONNECTING),
            RECONNECTING_SECONDS * grace_steps as i64,
        ));
    }
    time::after(last_heartbeat, context.settings.node_grace_seconds)
}
