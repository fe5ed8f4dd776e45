//! Detects nodes whose heartbeats have stopped, and taints nodes according to their conditions.
//!
//! Follows `pkg/controller/nodelifecycle`. If a Lease is unchanged for 50 s, every condition of its
//! node becomes Unknown. The taints `not-ready` and `unreachable` follow the Ready condition, and
//! `zone_rate_limit` limits how fast their `NoExecute` variants are added. This controller never
//! deletes a pod; `taint_eviction` does.
//!
//! A reconcile returns a `Plan`, which lists the writes to make. `plan.again` requeues the node,
//! and `plan.isolate` adds writes whose failure does not stop the others.

use caravel_api::{ObjectName, time};
use caravel_store::Undecodable;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};
pub use crate::node::fields::{LEASES, NOT_READY, UNREACHABLE, condition, evicting_since};
use crate::node::zone_rate_limit::{Eviction, Zones};
use crate::node::{IDENTITY, heartbeat, unready_pods};
use crate::query::summary::{Summaries, Summary};

pub const CONTROLLER: Controller = Controller {
    name: "node-health",
    identity: IDENTITY,
    // Many workers are needed when a zone fails: it may have hundreds of nodes, and the pods of
    // each are marked as not ready one write after another.
    workers: 32,
    // Each handler returns the nodes to enqueue when an object of that kind changes.
    wakes: &[on::<Node>(itself), on::<Lease>(of_lease)],
    reconcile,
};

/// Conditions that the node itself reports, in upstream's order.
const CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
/// Each taint, with the condition type and status that cause it.
const CONDITION_TAINTS: [(&str, &str, &str); 6] = [
    (NOT_READY, "Ready", "False"),
    (UNREACHABLE, "Ready", "Unknown"),
    (
        "node.kubernetes.io/memory-pressure",
        "MemoryPressure",
        "True",
    ),
    ("node.kubernetes.io/disk-pressure", "DiskPressure", "True"),
    ("node.kubernetes.io/pid-pressure", "PIDPressure", "True"),
    (
        "node.kubernetes.io/network-unavailable",
        "NetworkUnavailable",
        "True",
    ),
];
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// The name of a timer. Nodes take turns to get the `NoExecute` taint, and the timer measures how
/// long this node has waited for its turn.
const QUEUE_TIMER: &str = "queued";

/// Marks a node whose Ready condition is not True. `Summaries<Unready>` is an index of such nodes.
#[derive(PartialEq)]
struct Unready;

impl Summary for Unready {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        condition(node, "Ready")
            .is_none_or(|ready| ready.status != "True")
            .then_some(Unready)
    }
}

/// Enqueues a Lease's node, except when a ready node has renewed its Lease. A renewal only
/// postpones the node's deadline, and the node is requeued at the old deadline anyway.
fn of_lease(changed: &Changed<'_>) -> Vec<ObjectName> {
    if changed.meta().namespace != LEASES {
        return Vec::new();
    }
    let node = ObjectName::cluster(changed.meta().name.as_str());
    let is_renewal = changed.previous.is_some() && !changed.deleted;
    if is_renewal {
        let unready_nodes = changed.cluster.view::<Summaries<Unready>>();
        if unready_nodes.get(&node).is_none() {
            return Vec::new();
        }
    }
    vec![node]
}

/// Reconciles a node in four steps. Steps 1 to 3 each write the Node, so each runs only if the
/// earlier ones have planned nothing. A write enqueues the node again for the next step.
///
/// 1. If the heartbeats are overdue, set the conditions to Unknown.
/// 2. Add and remove taints to match the conditions.
/// 3. Update the deprecated `beta.` labels.
/// 4. Mark the pods of a NotReady or unreachable node as not ready.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(node) = cluster.get::<Node>(key)? else {
        return Ok(Plan::nothing());
    };
    let mut plan = Plan::nothing();
    // Step 1: the heartbeats.
    let dead_at = heartbeat::deadline(cluster, &node, context, &mut plan);
    let is_overdue = dead_at < context.now;
    if is_overdue {
        if let Some(unknown) = with_unknown_conditions(&node, context.now) {
            plan.push(Action::update_status(&unknown));
        }
    } else {
        // Check again one second after the deadline.
        plan.again(time::after(dead_at, 1));
    }
    // Step 2: the taints.
    if plan.actions.is_empty() {
        let evicts = decide_eviction(cluster, &node, context, &mut plan);
        if let Some(tainted) = with_required_taints(&node, evicts, context.now) {
            plan.isolate(taint_writes(&key.name, &node, &tainted));
        }
    }
    // Step 3: the labels.
    if plan.actions.is_empty()
        && let Some(labeled) = with_beta_labels(&node)
    {
        plan.isolate([Action::update(&labeled)]);
    }
    // Step 4: the pods. A recovering node may report a marked pod as ready again. That pod is left
    // alone for `grace_seconds`, so that its readiness does not flap.
    let grace_seconds = match condition(&node, "Ready").map(|ready| ready.status.as_str()) {
        Some("False") => context.settings.node_period_seconds,
        Some("Unknown") if is_overdue => context.settings.node_grace_seconds,
        // A node that is ready, or has resumed its heartbeats, reports its pods' readiness itself.
        _ => return Ok(plan),
    };
    unready_pods::reconcile(cluster, &key.name, grace_seconds, context, &mut plan);
    Ok(plan)
}

/// The update of the node `name` from `old` to `new`, and an Event if the new taints show that the
/// node has become not ready. A node that was never ready gets no Event.
fn taint_writes(name: &str, old: &Node, new: &Node) -> Vec<Action> {
    let has_unready_taint = |node: &Node| {
        has_taint(node, NOT_READY, "NoSchedule") || has_taint(node, UNREACHABLE, "NoSchedule")
    };
    let mut actions = vec![Action::update(new)];
    if has_unready_taint(new) && !has_unready_taint(old) && was_ready(old) {
        let message = format!("Node {name} status is now: NodeNotReady");
        let event = EventRecord::normal(reference(old), IDENTITY, "NodeNotReady", message);
        actions.push(Action::Emit(event));
    }
    actions
}

/// Returns whether the node should have a `NoExecute` taint, which evicts its pods. The rate limit
/// depends on the state of other nodes, and their changes do not enqueue this node. So for a node
/// that is not ready, this function also adds a requeue to `plan`.
fn decide_eviction(
    cluster: &Cluster,
    node: &Node,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) -> bool {
    // A node that was imported from another cluster, and is not migrated yet, sends no heartbeats
    // although its pods may be running.
    if condition(node, "Ready").is_none_or(|ready| ready.status == "True")
        || caravel_net::node::is_unmigrated(node)
    {
        return false;
    }
    let period = context.settings.node_period_seconds;
    // The timer runs for as long as consecutive plans list it in `running_timers`.
    let time_queued = context
        .last
        .timer_elapsed
        .get(QUEUE_TIMER)
        .copied()
        .unwrap_or_default();
    let verdict = cluster
        .view::<Zones>()
        .decide(node, time_queued, context.now);
    if matches!(verdict, Eviction::Queued | Eviction::Allowed) {
        plan.running_timers.insert(QUEUE_TIMER.to_owned());
    }
    // A node that waits for its turn (`Queued`) or for the rate limit (`Wait`) gets no new taint,
    // but keeps one that it has. If no node at all is ready (`Suspended`), the taint is removed.
    let (evicts, requeue_seconds) = match verdict {
        Eviction::Allowed => (true, period),
        Eviction::Queued => (evicting_since(node).is_some(), 1),
        Eviction::Wait(seconds) => (evicting_since(node).is_some(), seconds.min(period)),
        Eviction::Suspended => (false, period),
    };
    plan.again(time::after(context.now, requeue_seconds));
    evicts
}

/// Whether the Ready condition has changed since the node's creation. If not, the node is new and
/// has never been ready.
fn was_ready(node: &Node) -> bool {
    let since = condition(node, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
    match (since, &node.metadata.creation_timestamp) {
        // A transition within the first second is the registration itself.
        (Some(since), Some(created)) => since.0 > time::after(created.0, 1),
        _ => true,
    }
}

/// The node with its conditions set to Unknown, or `None` if they are all Unknown already.
fn with_unknown_conditions(node: &Node, now: Timestamp) -> Option<Node> {
    let mut node = node.clone();
    let created = node.metadata.creation_timestamp.clone();
    let conditions = node
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    let mut changed = false;
    for kind in CONDITIONS {
        match conditions
            .iter_mut()
            .find(|existing| existing.type_ == kind)
        {
            Some(existing) if existing.status == "Unknown" => {}
            Some(existing) => {
                existing.status = "Unknown".to_owned();
                existing.reason = Some("NodeStatusUnknown".to_owned());
                existing.message = Some("Kubelet stopped posting node status.".to_owned());
                existing.last_transition_time = Some(time::time(now));
                changed = true;
            }
            None => {
                conditions.push(NodeCondition {
                    type_: kind.to_owned(),
                    status: "Unknown".to_owned(),
                    reason: Some("NodeStatusNeverUpdated".to_owned()),
                    message: Some("Kubelet never posted node status.".to_owned()),
                    last_heartbeat_time: created.clone(),
                    last_transition_time: Some(time::time(now)),
                });
                changed = true;
            }
        }
    }
    changed.then_some(node)
}

/// The node with the deprecated `beta.` copies of its OS and architecture labels, or `None` if
/// those are up to date.
fn with_beta_labels(node: &Node) -> Option<Node> {
    let labels = node.metadata.labels.as_ref()?;
    let mut outdated = Vec::new();
    for key in ["kubernetes.io/os", "kubernetes.io/arch"] {
        let beta_key = format!("beta.{key}");
        if let Some(value) = labels.get(key)
            && labels.get(&beta_key) != Some(value)
        {
            outdated.push((beta_key, value.clone()));
        }
    }
    if outdated.is_empty() {
        return None;
    }
    let mut node = node.clone();
    node.metadata.labels.as_mut()?.extend(outdated);
    Some(node)
}

fn has_taint(node: &Node, key: &str, effect: &str) -> bool {
    node.spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .any(|taint| taint.key == key && taint.effect == effect)
}

/// The key and the effect of each taint that the node's state requires. `evicts` adds the
/// `NoExecute` taint.
fn required_taints(node: &Node, evicts: bool) -> Vec<(&'static str, &'static str)> {
    let mut required = Vec::new();
    for (key, kind, status) in CONDITION_TAINTS {
        if condition(node, kind).is_some_and(|current| current.status == status) {
            required.push((key, "NoSchedule"));
            if kind == "Ready" && evicts {
                required.push((key, "NoExecute"));
            }
        }
    }
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        required.push((UNSCHEDULABLE, "NoSchedule"));
    }
    required
}

/// Whether this controller removes `taint` from the node when it is not required.
fn is_managed_here(node: &Node, taint: &Taint) -> bool {
    // A node that has not reported a Ready condition yet keeps the taint that it was registered
    // with.
    if taint.key == NOT_READY && condition(node, "Ready").is_none() {
        return false;
    }
    match taint.effect.as_str() {
        "NoSchedule" => {
            taint.key == UNSCHEDULABLE || CONDITION_TAINTS.iter().any(|(key, ..)| *key == taint.key)
        }
        "NoExecute" => taint.key == NOT_READY || taint.key == UNREACHABLE,
        _ => false,
    }
}

/// The node with its [`required_taints`], or `None` if its taints need no change.
fn with_required_taints(node: &Node, evicts: bool, now: Timestamp) -> Option<Node> {
    let required = required_taints(node, evicts);
    let old = node
        .spec
        .as_ref()
        .and_then(|spec| spec.taints.clone())
        .unwrap_or_default();
    // Keep the taints of others, and the required ones with their `timeAdded`.
    let mut new: Vec<Taint> = old
        .iter()
        .filter(|taint| {
            let is_required = required
                .iter()
                .any(|(key, effect)| taint.key == *key && taint.effect == *effect);
            is_required || !is_managed_here(node, taint)
        })
        .cloned()
        .collect();
    for (key, effect) in required {
        if !new
            .iter()
            .any(|taint| taint.key == key && taint.effect == effect)
        {
            new.push(Taint {
                key: key.to_owned(),
                effect: effect.to_owned(),
                time_added: Some(time::time(now)),
                value: None,
            });
        }
    }
    if new == old {
        return None;
    }
    let mut node = node.clone();
    node.spec.get_or_insert_default().taints = Some(new).filter(|taints| !taints.is_empty());
    Some(node)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::engine::writes::outcomes::Outcomes;
    use crate::settings::Settings;
    use crate::testing::{cluster, decide_deferred, plan_after};

    fn pod(ready: &str) -> String {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, uid: p}}, spec: {{nodeName: n, containers: []}}, status: {{conditions: [{{type: Ready, status: '{ready}'}}]}}}}"
        )
    }

    fn node(ready: &str, taints: &str) -> String {
        format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: n, uid: n}}, spec: {{taints: [{taints}]}}, status: {{conditions: [{{type: Ready, status: '{ready}'}}]}}}}"
        )
    }

    /// A Lease that was renewed on `day`. The tests pass the day before or after the current one,
    /// to show that the node's clock does not matter.
    fn lease(day: &str) -> String {
        format!(
            "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: n, namespace: kube-node-lease}}, spec: {{renewTime: '{day}T00:01:00.000000Z'}}}}"
        )
    }

    #[tokio::test]
    async fn a_node_is_dead_fifty_seconds_after_its_lease_was_seen_to_change() {
        let pod = pod("True");
        let other = node("True", "").replace("name: n, uid: n", "name: o, uid: o");
        let unreachable = "{key: node.kubernetes.io/unreachable, effect: NoSchedule}, {key: node.kubernetes.io/unreachable, effect: NoExecute}";
        let not_ready = unreachable.replace("unreachable", "not-ready");
        // The columns are a label, the seconds since the Lease was seen to change, the objects, and
        // the plan. The current time is 00:01:00. A requeue at 00:01:41 is one second after the
        // heartbeat deadline, one at 00:01:05 repeats the decision on eviction, and one at 00:01:01
        // confirms that the pods were marked.
        for (label, silent, objects, expected) in [
            (
                "a node with a recent heartbeat is only requeued",
                10,
                vec![node("True", ""), lease("2025-12-31")],
                "again at 2026-01-01T00:01:41Z\n",
            ),
            (
                "a node that is silent for 51 s becomes Unknown",
                51,
                vec![node("True", ""), lease("2026-01-02")],
                "status node n\n",
            ),
            (
                "the pods of an Unknown node are marked as not ready",
                51,
                vec![node("Unknown", ""), lease("2026-01-02"), pod.clone()],
                // The status is written again, because the node lacks its other conditions.
                "status node n\nstatus pod a/p\nevent Warning NodeNotReady: Node is not ready\nagain at 2026-01-01T00:01:01Z\n",
            ),
            (
                "a node that is ready again loses its taints",
                10,
                vec![node("True", unreachable), lease("2025-12-31")],
                "update node n\nagain at 2026-01-01T00:01:41Z\n",
            ),
            (
                "a node that reports NotReady is tainted, and its pods are marked",
                10,
                vec![node("False", ""), lease("2025-12-31"), other.clone(), pod],
                "update node n\nevent Normal NodeNotReady: Node n status is now: NodeNotReady\nstatus pod a/p\nevent Warning NodeNotReady: Node is not ready\nagain at 2026-01-01T00:01:01Z\n",
            ),
            (
                "a node that is not migrated yet gets no NoExecute taint",
                10,
                vec![
                    node(
                        "False",
                        "{key: node.kubernetes.io/not-ready, effect: NoSchedule}",
                    )
                    .replace(
                        "uid: n",
                        "uid: n, annotations: {caravel.io/migrated-kubelet: v1.34.3}",
                    ),
                    lease("2025-12-31"),
                    other.clone(),
                ],
                "again at 2026-01-01T00:01:41Z\n",
            ),
            (
                "a NotReady node that has its taints is not written",
                10,
                vec![node("False", &not_ready), lease("2025-12-31"), other],
                "again at 2026-01-01T00:01:05Z\n",
            ),
            (
                "the NoExecute taint is removed if no node is ready",
                10,
                vec![node("False", &not_ready), lease("2025-12-31")],
                "update node n\nagain at 2026-01-01T00:01:05Z\n",
            ),
            (
                "a new node that was never ready is tainted without an Event",
                10,
                vec![
                    node("False", "")
                        .replace(
                            "uid: n",
                            "uid: n, creationTimestamp: '2026-01-01T00:00:50Z'",
                        )
                        .replace(
                            "status: 'False'",
                            "status: 'False', lastTransitionTime: '2026-01-01T00:00:50Z'",
                        ),
                    lease("2025-12-31"),
                ],
                "update node n\nagain at 2026-01-01T00:01:05Z\n",
            ),
            (
                "a taint that someone else added is kept",
                10,
                vec![
                    node("True", "{key: mine, effect: NoExecute}"),
                    lease("2025-12-31"),
                ],
                "again at 2026-01-01T00:01:41Z\n",
            ),
        ] {
            assert_eq!(
                plan_after(silent, &super::CONTROLLER, "n", &objects).await,
                expected,
                "{label}"
            );
        }
    }

    #[tokio::test]
    async fn a_pod_that_is_reported_ready_before_its_node_does_not_flap() {
        // Each row is one reconcile, in order. The columns are a label, the seconds since the
        // previous reconcile, the seconds since the node's heartbeat, the node's Ready status, the
        // pod's Ready status, and whether this reconcile marks the pod as not ready. A pod that is
        // ready again is left alone for 50 s on an Unknown node, and for 5 s on a NotReady node.
        #[rustfmt::skip]
        let steps = [
            ("the heartbeats stop", 0, 51, "Unknown", "True", true),
            ("the pod's update is retried", 1, 52, "Unknown", "True", true),
            ("the pod has been marked", 1, 53, "Unknown", "False", false),
            ("the node reports the pod as ready", 100, 153, "Unknown", "True", false),
            ("no heartbeat yet", 49, 202, "Unknown", "True", false),
            ("no heartbeat in the grace period", 1, 203, "Unknown", "True", true),
            ("the pod has been marked again", 1, 204, "Unknown", "False", false),
            ("the pod is reported as ready again", 5, 209, "Unknown", "True", false),
            ("a heartbeat arrives", 1, 0, "Unknown", "True", false),
            ("the node reports NotReady", 1, 0, "False", "True", true),
            ("the pod has been marked once more", 1, 1, "False", "False", false),
            ("the pod is ready before its node", 5, 6, "False", "True", false),
            ("the node stays NotReady", 5, 1, "False", "True", true),
        ];
        let mut last = Outcomes::default();
        for (label, seconds, silent, node_ready, pod_ready, expected) in steps {
            let (store, _) = cluster(&[node(node_ready, ""), pod(pod_ready)]).await;
            for waited in last.timer_elapsed.values_mut() {
                *waited += Duration::from_secs(seconds);
            }
            let (snapshot, settings) = (store.snapshot(), Settings::default());
            let plan =
                decide_deferred(silent, &last, &super::CONTROLLER, &snapshot, "n", &settings);
            let is_marked = plan.to_string().contains("status pod a/p\nevent Warning");
            assert_eq!(is_marked, expected, "{label}: {plan}");
            // As the controller engine does, keep only the timers that the plan lists.
            last.timer_elapsed
                .retain(|timer, _| plan.running_timers.contains(timer));
            for timer in plan.running_timers {
                last.timer_elapsed.entry(timer).or_default();
            }
        }
    }
}
