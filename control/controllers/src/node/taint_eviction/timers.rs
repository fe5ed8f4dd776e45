//! Computes how long a pod may still stay on a tainted node.
//!
//! Each taint key has a timer. One more timer, the *pod's timer*, runs while the node has any taint
//! that the pod tolerates for a limited time. That timer keeps alternating taints from holding the
//! pod on the node forever.
//!
//! ```text
//! the pod tolerates not-ready and unreachable for 300 s each
//!     0 s   not-ready is added: its timer and the pod's timer start
//!   200 s   unreachable replaces it: a new timer starts, and the pod's timer continues
//!   300 s   the pod's timer reaches the longest toleration, and the pod is evicted
//! ```
//!
//! The timers run on the leader's monotonic clock. So that a new leader can continue the pod's
//! timer, the pod is *marked* with a condition that stores when that timer started.

use std::collections::BTreeMap;
use std::time::Duration;

use caravel_api::{ObjectMetaExt, time};
use caravel_store::Entry;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};

use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::{Action, Attempts, Plan};
use crate::node::pod_status::PodStatus;
use crate::query::mentions;
use crate::workload::pods;

const CONDITION: &str = "caravel.io/TaintEvictionScheduled";

/// Returns the time until the pod must be evicted. `tolerated` says how long the pod tolerates each
/// taint key. Adds the timers to `plan`, so that they keep running.
///
/// The pod is evicted at the earlier of two times: when a taint's timer reaches that taint's
/// toleration, or when the pod's timer reaches the longest toleration since that timer started.
pub fn run_and_get_time_left(
    pod: &Pod,
    tolerated: &BTreeMap<&str, Duration>,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) -> Duration {
    // Timers are named by UID, so that a new pod with the same name starts at zero.
    let uid = pod.metadata.uid();
    let (last, now) = (context.last, context.now);
    // Returns a timer's elapsed time. The timer runs for as long as each reconcile's plan lists it.
    let mut run_timer = |timer: &str| {
        let name = format!("{uid} {timer}");
        let elapsed = last.timer_elapsed.get(&name).copied().unwrap_or_default();
        plan.running_timers.insert(name);
        elapsed
    };
    let left_per_taint = tolerated
        .iter()
        .map(|(key, toleration)| toleration.saturating_sub(run_timer(&format!("taint {key}"))));
    let left_by_taint_timers = left_per_taint.min().unwrap_or_default();
    let elapsed = run_timer("pod");

    // The time under earlier leaders counts too. It is the condition's age at this leader's first
    // reconcile. Remember that age, because a later age would include `elapsed` too.
    let inherited_name = format!("{uid} inherited");
    let inherited_seconds =
        recall_seconds(context, &inherited_name).unwrap_or_else(|| condition_age(pod, now));
    remember_seconds(plan, inherited_name, inherited_seconds, now);

    // The longest toleration counts even after its taint has been replaced by another.
    let longest_name = format!("{uid} longest");
    let longest_before = recall_seconds(context, &longest_name).unwrap_or(0);
    let longest_now = tolerated.values().max().map_or(0, Duration::as_secs);
    let longest_seconds = longest_before.max(longest_now);
    remember_seconds(plan, longest_name, longest_seconds, now);

    let inherited = Duration::from_secs(inherited_seconds);
    let longest = Duration::from_secs(longest_seconds);
    let left_by_pod_timer = longest.saturating_sub(inherited + elapsed);
    left_by_taint_timers.min(left_by_pod_timer)
}

/// Passes a number of seconds on to the next reconcile. `plan.counters` is meant for counting
/// attempts. It is used here because the next reconcile gets those counts back.
fn remember_seconds(plan: &mut Plan, name: String, seconds: u64, now: Timestamp) {
    let times = u32::try_from(seconds).unwrap_or(u32::MAX);
    plan.counters.insert(name, Attempts { times, last: now });
}

/// Returns the number that the previous reconcile passed to [`remember_seconds`].
fn recall_seconds(context: &ReconcileContext<'_>, name: &str) -> Option<u64> {
    let counter = context.last.counters.get(name)?;
    Some(u64::from(counter.times))
}

/// Whether the pod has the condition that stores its timer.
pub fn is_marked(pod: &Entry) -> bool {
    // Search the raw JSON for the name first, which is cheaper than decoding the status.
    mentions::word(pod, CONDITION) && PodStatus::of(pod).has_condition(CONDITION)
}

/// The age of the pod's condition in seconds, or 0 if the pod is not marked.
fn condition_age(pod: &Pod, now: Timestamp) -> u64 {
    let since = pods::condition(pod, CONDITION).and_then(|mark| mark.last_transition_time.as_ref());
    // Both times are rounded down to seconds, so their difference can be up to a second too large.
    // Subtract that second, so that no eviction is early.
    let seconds = since.map_or(0, |since| now.as_second() - since.0.as_second() - 1);
    u64::try_from(seconds).unwrap_or(0)
}

/// Stores the start of the pod's timer, unless it is stored already.
pub fn mark(pod: &Pod, now: Timestamp) -> Option<Action> {
    pods::condition(pod, CONDITION).is_none().then(|| {
        let mut pod = pod.clone();
        let status = pod.status.get_or_insert_default();
        status
            .conditions
            .get_or_insert_default()
            .push(PodCondition {
                type_: CONDITION.to_owned(),
                status: "True".to_owned(),
                reason: Some("NoExecuteTaint".to_owned()),
                message: Some(
                    "The pod is deleted when its tolerationSeconds have passed".to_owned(),
                ),
                last_transition_time: Some(time::time(now)),
                ..PodCondition::default()
            });
        Action::update_status(&pod)
    })
}

/// Removes the stored timer, if there is one.
pub fn unmark(pod: &Pod) -> Option<Action> {
    pods::condition(pod, CONDITION)?;
    let mut pod = pod.clone();
    let conditions = pod.status.as_mut()?.conditions.as_mut()?;
    conditions.retain(|condition| condition.type_ != CONDITION);
    Some(Action::update_status(&pod))
}

#[cfg(test)]
mod tests {
    use super::super::CONTROLLER;
    use super::*;
    use crate::testing::{cluster, decide_deferred};
    use crate::{Outcomes, Settings};

    /// Runs one reconcile for each step, and returns the last plan as text. A step is the node's
    /// only taint (`KEY=VALUE`, or empty for none), and the seconds that pass after the reconcile.
    /// The wall clock always shows 01:00 (minutes and seconds). In the text, `status pod` is a
    /// write of the pod's status, and `again at` is a requeue.
    async fn last_plan(status: &str, steps: &[(&str, u64)]) -> String {
        let pod = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: p, namespace: a, uid: p}}, status: {{{status}}}, spec: {{nodeName: n1, tolerations: [\
             {{key: short, operator: Exists, tolerationSeconds: 5}}, {{key: a, operator: Exists, tolerationSeconds: 30}}, {{key: b, operator: Exists, tolerationSeconds: 30}}]}}}}"
        );
        let (mut last, mut text) = (Outcomes::default(), String::new());
        for (taint, seconds) in steps {
            let taint = match taint.split_once('=') {
                Some((key, value)) => {
                    format!("{{key: {key}, value: '{value}', effect: NoExecute}}")
                }
                None => String::new(),
            };
            let node = format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: n1}}, spec: {{taints: [{taint}]}}}}"
            );
            let snapshot = cluster(&[&node, &pod]).await.0.snapshot();
            let plan = decide_deferred(
                0,
                &last,
                &CONTROLLER,
                &snapshot,
                "a/p",
                &Settings::default(),
            );
            text = plan
                .to_string()
                .replace("2026-01-01T00:", "")
                .replace('\n', "; ");
            let elapsed = plan.running_timers.into_iter().map(|what| {
                let before = last.timer_elapsed.get(&what).copied().unwrap_or_default();
                (what, before + Duration::from_secs(*seconds))
            });
            last = Outcomes {
                timer_elapsed: elapsed.collect(),
                counters: plan.counters,
                refused: Vec::new(),
            };
        }
        text
    }

    #[test]
    fn the_condition_that_a_release_stored_is_still_read() {
        let released = include_str!("../../../../../tests/upgrade/timers/pod.json");
        let pod = serde_json::from_str(released).unwrap();
        // The stored condition is 21 s old, and `condition_age` subtracts a second.
        assert_eq!(condition_age(&pod, crate::testing::now()), 20);
    }

    #[tokio::test]
    async fn timers_continue_across_taint_changes_leader_changes_and_failed_evictions() {
        let marked = |at: &str| {
            format!(
                "conditions: [{{type: {CONDITION}, status: 'True', lastTransitionTime: '2026-01-01T00:{at}Z'}}]"
            )
        };
        let (evicted, requeued_in_10s) = (
            "status pod a/p; delete pod a/p; ",
            "status pod a/p; again at 01:10Z; ",
        );
        // The pod tolerates `a` and `b` for 30 s, so 10 s are left after 20 s. A condition from
        // 00:39 also counts as 20 s, because `condition_age` subtracts a second.
        for (label, status, steps, expected) in [
            (
                "the value changes",
                String::new(),
                &[("a=1", 20), ("a=2", 0)][..],
                requeued_in_10s,
            ),
            (
                "another key takes over",
                String::new(),
                &[("a=", 20), ("b=", 0)],
                requeued_in_10s,
            ),
            (
                "keys alternate",
                String::new(),
                &[("a=", 20), ("b=", 10), ("a=", 0)],
                evicted,
            ),
            (
                "a time without taints resets the timers",
                String::new(),
                &[("a=", 25), ("", 1), ("a=", 20), ("a=", 0)],
                requeued_in_10s,
            ),
            (
                "the timer of a shorter toleration starts when its taint is added",
                String::new(),
                &[("a=", 20), ("short=", 0)],
                "status pod a/p; again at 01:05Z; ",
            ),
            (
                "the eviction is refused",
                String::new(),
                &[("a=", 30), ("a=", 0), ("a=", 0)],
                evicted,
            ),
            (
                "a new leader continues from the condition",
                marked("00:39"),
                &[("a=", 0)],
                "again at 01:10Z; ",
            ),
            (
                "a new leader reads the condition only once",
                marked("00:39"),
                &[("a=", 10), ("a=", 0)],
                evicted,
            ),
            (
                "a condition from the future",
                marked("59:00"),
                &[("a=", 0)],
                "again at 01:30Z; ",
            ),
            (
                "the taint is removed",
                marked("00:39"),
                &[("", 0)],
                "status pod a/p; ",
            ),
            (
                "a finished pod",
                "phase: Succeeded".to_owned(),
                &[("other=", 0)],
                "delete pod a/p; ",
            ),
        ] {
            assert_eq!(last_plan(&status, steps).await, expected, "{label}");
        }
    }
}
