//! Deletes pods that do not tolerate their node's NoExecute taints, at once or when their
//! `tolerationSeconds` expire.
//!
//! Follows `pkg/controller/tainteviction`. The first toleration that matches a taint applies. Its
//! `tolerationSeconds` count from when this controller first saw the taint for this pod, not from
//! the taint's `timeAdded`. It does not matter who set the taint.
//!
//! Each taint that a pod tolerates for a limited time has a *timer*. A reconcile runs a timer by
//! naming it in `plan.running_timers`. The pod's next reconcile finds the same names, with their
//! elapsed times, in `context.last.timer_elapsed`.
//!
//! Timers are kept only in memory. So a pod that waits for its eviction is also *marked* with a
//! pod condition, from which the next leader learns when the wait began. See [`timers`].

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::{ObjectName, time};
use caravel_pod::placement::tolerates;
use caravel_pod::status::disrupted;
use caravel_store::Undecodable;

use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod, Taint, Toleration};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, WriteEvents, reference};
use crate::query::summary::{Summaries, Summary};
use crate::workload::pods;

mod timers;

pub const CONTROLLER: Controller = Controller {
    name: "taint-eviction",
    identity: "taint-eviction-controller",
    workers: 8,
    wakes: &[
        on::<Pod>(if_eviction_may_apply),
        on::<Node>(pods_to_recheck),
    ],
    reconcile,
};

/// A timer whose time is never read. Its presence tells the next reconcile that this controller has
/// deleted the pod, so that `report_cancellation` does not report a cancelled eviction.
const DELETION_PLANNED_TIMER: &str = "evicting";

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(pod) = cluster.get::<Pod>(key)? else {
        return Ok(report_cancellation(key, context));
    };
    let Some(node_name) = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) else {
        return Ok(Plan::nothing());
    };
    let Some(node) = cluster.get::<Node>(&ObjectName::cluster(node_name))? else {
        return Ok(Plan::nothing());
    };
    // A terminated pod gets no `DisruptionTarget` condition, because a Job must still count its
    // real result.
    let needs_disruption_target = !pods::is_terminal(&pod)
        && pods::condition(&pod, "DisruptionTarget")
            .is_none_or(|condition| condition.status != "True");
    // A pod that is already being deleted is evicted only if it still needs that condition.
    if pod.metadata.deletion_timestamp.is_some() && !needs_disruption_target {
        return Ok(Plan::nothing());
    }
    let time_limits = time_limits_by_taint(&pod, &node);
    // Without a time limit, the pod may stay for ever, so a pending eviction is cancelled.
    if time_limits.is_empty() {
        let mut plan = report_cancellation(key, context);
        plan.actions.extend(timers::unmark(&pod));
        return Ok(plan);
    }
    let mut plan = Plan::nothing();
    // This adds the pod's timers to `plan`.
    let time_left = timers::run_and_get_time_left(&pod, &time_limits, context, &mut plan);
    if !time_left.is_zero() {
        plan.actions.extend(timers::mark(&pod, context.now));
        // Reconcile again when the time is up, and not before.
        plan.again(time::after(context.now, seconds_rounded_up(time_left)));
        return Ok(plan);
    }
    plan.running_timers
        .insert(DELETION_PLANNED_TIMER.to_owned());
    if needs_disruption_target {
        plan.push(Action::update_status(&disrupted(
            &pod,
            "DeletionByTaintManager",
            "Taint manager: deleting due to NoExecute taint",
            context.now,
        )));
    }
    plan.push(Action::delete(&*pod).with_events(WriteEvents {
        about: reference(&*pod),
        on_success: (
            "TaintManagerEviction",
            format!("Marking for deletion Pod {key}"),
        ),
        // An empty reason means that a failure emits no Event.
        on_failure: ("", String::new()),
    }));
    Ok(plan)
}

/// How long the pod tolerates each NoExecute taint of the node, by taint key. Taints that are
/// tolerated for ever are left out.
fn time_limits_by_taint<'a>(pod: &Pod, node: &'a Node) -> BTreeMap<&'a str, Duration> {
    let tolerations: Vec<&Toleration> = pod
        .spec
        .iter()
        .flat_map(|spec| spec.tolerations.iter().flatten())
        .collect();
    let mut time_limits = BTreeMap::new();
    for taint in no_execute_taints(node) {
        if let Some(limit) = tolerated_for(taint, &tolerations) {
            time_limits.insert(taint.key.as_str(), limit);
        }
    }
    time_limits
}

fn no_execute_taints(node: &Node) -> impl Iterator<Item = &Taint> {
    let taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
    taints.filter(|taint| taint.effect == "NoExecute")
}

/// How long the pod tolerates the taint. `None` means for ever.
fn tolerated_for(taint: &Taint, tolerations: &[&Toleration]) -> Option<Duration> {
    let first = tolerations
        .iter()
        .find(|toleration| tolerates(toleration, taint));
    let Some(toleration) = first else {
        return Some(Duration::ZERO);
    };
    // A toleration without `tolerationSeconds` never expires, and a negative value counts as 0.
    let seconds = toleration.toleration_seconds?;
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

/// Plans an Event that says that the pod's eviction is cancelled, if one was pending.
fn report_cancellation(key: &ObjectName, context: &ReconcileContext<'_>) -> Plan {
    // An eviction was pending if the previous reconcile ran timers, but did not delete the pod.
    let previous_timers = &context.last.timer_elapsed;
    let was_pending =
        !previous_timers.is_empty() && !previous_timers.contains_key(DELETION_PLANNED_TIMER);
    if !was_pending {
        return Plan::nothing();
    }
    let about = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        namespace: Some(key.namespace.clone()),
        name: Some(key.name.clone()),
        ..ObjectReference::default()
    };
    let message = format!("Cancelling deletion of Pod {key}");
    Plan::of(vec![Action::Emit(EventRecord::normal(
        about,
        CONTROLLER.identity,
        "TaintManagerEviction",
        message,
    ))])
}

fn seconds_rounded_up(duration: Duration) -> i64 {
    let whole_seconds = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
    if duration.subsec_nanos() > 0 {
        whole_seconds.saturating_add(1)
    } else {
        whole_seconds
    }
}

/// The NoExecute taints of a node. The store keeps this summary for each node that has any.
#[derive(PartialEq)]
struct Tainted(Vec<Taint>);

impl Summary for Tainted {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        let taints = Vec::from_iter(no_execute_taints(node).cloned());
        (!taints.is_empty()).then_some(Tainted(taints))
    }
}

/// Enqueues a changed pod if it is on a tainted node, or if it is still marked.
fn if_eviction_may_apply(changed: &Changed<'_>) -> Vec<ObjectName> {
    let Some(node) = &changed.meta().node else {
        return Vec::new();
    };
    let tainted = changed.cluster.view::<Summaries<Tainted>>();
    if tainted.get(&ObjectName::cluster(node)).is_some() || timers::is_marked(changed.entry) {
        itself(changed)
    } else {
        Vec::new()
    }
}

/// Enqueues all pods of a node whose NoExecute taints have changed. For a new node without such
/// taints, it enqueues only the marked pods, because their marks must be removed.
fn pods_to_recheck(changed: &Changed<'_>) -> Vec<ObjectName> {
    let is_new = changed.previous.is_none() && !changed.deleted;
    let have_taints_changed = Tainted::has_changed(changed);
    if !have_taints_changed && !is_new {
        return Vec::new();
    }
    super::pods_on(changed.cluster, &changed.meta().name)
        .filter(|pod| have_taints_changed || timers::is_marked(pod))
        .map(|pod| pod.key.object())
        .collect()
}

#[cfg(test)]
mod tests {
    use crate::testing::{plan, plan_after_waiting};

    #[tokio::test]
    async fn pods_are_evicted_when_their_toleration_expires() {
        let node = |taints: &str| {
            format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: n, uid: n}}, spec: {{taints: [{taints}]}}}}"
            )
        };
        let pod = |tolerations: &str| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, uid: p}}, spec: {{nodeName: n, containers: [], tolerations: [{tolerations}]}}}}"
            )
        };
        // The taint's `timeAdded` does not matter.
        let taint = "{key: k, value: v, effect: NoExecute, timeAdded: 2025-01-01T00:00:30Z}";
        let without_time_added = "{key: k, value: v, effect: NoExecute}";
        let evicted = "status pod a/p\ndelete pod a/p\n";
        let five_minutes = "{key: k, operator: Exists, tolerationSeconds: 300}";
        // Columns: the seconds for which the timer has run, the node's taints, the pod's
        // tolerations, and the expected plan. The current time is 00:01:00.
        for (waited, taints, tolerations, expected) in [
            (0, "", "", ""),
            (0, taint, "", evicted),
            (0, "{key: k, effect: NoSchedule}", "", ""),
            (0, taint, "{operator: Exists}", ""),
            (0, taint, "{key: k, value: v, effect: NoExecute}", ""),
            // The toleration has another value, so it does not match.
            (0, taint, "{key: k, value: w}", evicted),
            // The status write marks the pod.
            (
                0,
                taint,
                five_minutes,
                "status pod a/p\nagain at 2026-01-01T00:06:00Z\n",
            ),
            // After 100 of the 300 seconds, 200 seconds remain.
            (
                100,
                without_time_added,
                five_minutes,
                "status pod a/p\nagain at 2026-01-01T00:04:20Z\n",
            ),
            (300, without_time_added, five_minutes, evicted),
            (
                0,
                without_time_added,
                "{key: k, operator: Exists, tolerationSeconds: -1}",
                evicted,
            ),
            // The first matching toleration applies, so 270 of its 300 seconds remain.
            (
                30,
                taint,
                "{key: k, operator: Exists, tolerationSeconds: 300}, {operator: Exists, tolerationSeconds: 20}",
                "status pod a/p\nagain at 2026-01-01T00:05:30Z\n",
            ),
        ] {
            let objects = [node(taints), pod(tolerations)];
            assert_eq!(
                plan_after_waiting(waited, &super::CONTROLLER, "a/p", &objects).await,
                expected,
                "{waited} s of {taints} / {tolerations}"
            );
        }
        assert_eq!(
            plan(&super::CONTROLLER, "a/p", &[node(""), pod("")]).await,
            ""
        );
    }
}
