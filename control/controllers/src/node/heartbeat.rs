//! Decides when a node's heartbeats are overdue. A heartbeat is a change of the node's Lease, or of
//! the node's Ready condition's `lastHeartbeatTime`.
//!
//! A heartbeat's time is the moment when the leader saw the change, because the node's clock may be
//! wrong. Other writes to the Node are not heartbeats.
//!
//! A reconcile remembers things through named *timers*. A timer runs as long as every reconcile of
//! the node lists it in its plan, and the next reconcile is told how long the timer has run.

use caravel_api::{Key, Kind, ObjectMetaExt, Revision, time};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;

use crate::cluster::Cluster;
use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::Plan;
use crate::node::fields::{LEASES, condition};
use crate::node::revocation;

/// This timer only records that the node's Lease has existed. Its time is not used.
const HAS_LEASE: &str = "has a Lease";
/// This timer starts when the Lease is found to be deleted.
const LOST_LEASE: &str = "lost its Lease";
/// This timer starts when a leader first reconciles the node, in a large cluster.
const RECONNECTING: &str = "reconnecting";
/// After a restart of the servers, all nodes reconnect at once. A new leader adds this many seconds
/// of grace for every `RECONNECTING_NODES` nodes.
const RECONNECTING_SECONDS: i64 = 10;
const RECONNECTING_NODES: usize = 500;

/// Returns the time after which the node counts as unreachable. It adds the timers that must keep
/// running to `plan.running_timers`.
///
/// The deadline is one grace period after the latest of three times: the last renewal of the Lease,
/// the last status report and, in a large cluster, the end of the extra time to reconnect. With a
/// grace period of 50 s and 1000 nodes:
///
/// ```text
///   0 s   a new leader first reconciles the node, which gets 20 s to reconnect   deadline  70 s
///  30 s   the Lease is renewed                                                   deadline  80 s
///  35 s   a label of the Node changes, which is not a heartbeat                  deadline  80 s
///  60 s   lastHeartbeatTime changes                                              deadline 110 s
/// ```
pub(super) fn deadline(
    cluster: &Cluster,
    node: &Node,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) -> Timestamp {
    let renewed = last_renewal(cluster, node.metadata.name(), context, plan);
    let reported = last_status_report(cluster, node, context, plan);
    let mut grace_start = renewed.max(reported);
    let node_count = cluster.count_of(Node::resource_type(), None);
    let extra_seconds = RECONNECTING_SECONDS * (node_count / RECONNECTING_NODES) as i64;
    if extra_seconds > 0 {
        let first_reconciled = run_timer(RECONNECTING, context, plan);
        grace_start = grace_start.max(time::after(first_reconciled, extra_seconds));
    }
    time::after(grace_start, context.settings.node_grace_seconds)
}

/// Returns when the node last renewed its Lease. Without a Lease, it returns when the Lease was
/// found to be deleted, or when the store began to accept writes, whichever is later.
fn last_renewal(
    cluster: &Cluster,
    node_name: &str,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) -> Timestamp {
    // For revision 0, `first_seen` returns when the store last began to accept writes, such as
    // after an election. No node could send a heartbeat just before then.
    let writable_since = (context.first_seen)(Revision(0));
    let key = Lease::resource_type().key(LEASES, node_name);
    let Some(lease_written) = last_write(cluster, &key, context) else {
        let timers = &context.last.timer_elapsed;
        let had_lease = timers.contains_key(HAS_LEASE) || timers.contains_key(LOST_LEASE);
        if !had_lease {
            return writable_since;
        }
        // The node gets one grace period, since its next heartbeat creates the Lease again.
        let deleted = run_timer(LOST_LEASE, context, plan);
        return deleted.max(writable_since);
    };
    plan.running_timers.insert(HAS_LEASE.to_owned());
    // The leader may annotate a silent node's Lease with a *revocation*, which lists pods as
    // stopped. That write is not a heartbeat. The revocation says for how many seconds the node had
    // been silent, so the last renewal was that long before the write.
    let Some(revoked) = revocation::of_silent_node(cluster, node_name) else {
        return lease_written;
    };
    let renewed = time::after(lease_written, -i64::from(revoked.seconds));
    // Time in which the store accepted no writes does not count as silence.
    let earliest = writable_since.min(lease_written);
    renewed.max(earliest)
}

/// Returns when the leader saw the current `lastHeartbeatTime` of the node's Ready condition.
fn last_status_report(
    cluster: &Cluster,
    node: &Node,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) -> Timestamp {
    let key = Node::resource_type().key("", node.metadata.name());
    let node_written = last_write(cluster, &key, context).unwrap_or(context.now);
    let heartbeat_time = condition(node, "Ready")
        .and_then(|ready| ready.last_heartbeat_time.as_ref())
        .or(node.metadata.creation_timestamp.as_ref())
        .map_or(0, |stamp| stamp.0.as_second());
    // The timer's name contains the heartbeat's time, so a new heartbeat starts a new timer.
    let noticed = run_timer(&format!("status of {heartbeat_time}"), context, plan);
    // The report cannot be newer than the last write to the Node.
    noticed.min(node_written)
}

/// Returns when the leader saw the latest write to an object, or `None` if it does not exist.
fn last_write(cluster: &Cluster, key: &Key, context: &ReconcileContext<'_>) -> Option<Timestamp> {
    let entry = cluster.entry(key)?;
    Some((context.first_seen)(entry.revision))
}

/// Starts a timer or keeps it running, and returns when it started.
fn run_timer(timer: &str, context: &ReconcileContext<'_>, plan: &mut Plan) -> Timestamp {
    plan.running_timers.insert(timer.to_owned());
    let elapsed = context
        .last
        .timer_elapsed
        .get(timer)
        .copied()
        .unwrap_or_default();
    time::after(context.now, -elapsed.as_secs().cast_signed())
}
