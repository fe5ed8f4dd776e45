//! Graceful node shutdown: stops pods in order of priority, lowest first, within one time budget.
//!
//! The pods of one priority form a *group*. For each group, `stop_pods` chooses a grace period,
//! requests the stops, waits for them, and unmounts the CSI volumes. It then waits until the API
//! server has the final statuses.
//!
//! Upstream (`pkg/kubelet/nodeshutdown`) fails every pod. Caravel *suspends* some instead: they are
//! stopped now and run again after the boot. `stop_request` has the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_node_plugins::Csi;
use caravel_node_state::health::{self, Health, Part};
use caravel_node_state::phrases::SHUTTING_DOWN;
use caravel_node_state::pods::{PodView, Pods, is_static};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::admission::shutdown::is_replaced;
use crate::config::drain::Drain;
use crate::config::offline::OfflineMode;
use crate::pod::plan;
use crate::pod::termination::{Cause, StopRequest, Termination};

/// Extra time after a grace period. Sidecars and containers with a preStop hook get at least two
/// more seconds, and an exit takes a moment to notice.
const SLACK: Duration = Duration::from_secs(5);
/// How long the final statuses may take to reach the API.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the CSI volumes of one priority group may take to unmount.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct GracefulShutdown {
    /// The signal that the machine is shutting down, and the time budget.
    pub drain: Drain,
    pub offline: OfflineMode,
    pub pods: Pods,
    /// The requests to stop pods, by UID. The task that runs each pod carries them out.
    pub stop_requests: watch::Sender<BTreeMap<String, StopRequest>>,
    pub csi: Csi,
    pub health: watch::Sender<Health>,
    /// The health that was last written to the Node's status.
    pub reported_health: watch::Receiver<Health>,
}

impl GracefulShutdown {
    /// Waits for the machine's shutdown, and returns when the pods have stopped.
    pub async fn run(self) {
        // Hold this lock until the pods have stopped. The code that requests the shutdown then
        // tries to take the same lock, which makes it wait for the pods.
        let _pending = self.drain.pending.lock().await;
        self.drain.requested.cancelled().await;
        self.stop_pods(self.drain.grace).await;
    }

    async fn stop_pods(&self, budget: Duration) {
        let problem = SHUTTING_DOWN.to_owned();
        health::report(&self.health, Part::Shutdown, Some(problem));
        let deadline = Instant::now() + budget;
        let mut stopping_uids = BTreeSet::new();
        // Each round lists the remaining pods again, and stops the group with the lowest priority.
        loop {
            let mut groups = self.groups_except(&stopping_uids);
            let wanted: Vec<i64> = groups.values().map(|group| longest_grace(group)).collect();
            let Some((priority, group)) = groups.pop_first() else {
                break;
            };
            let left = deadline.saturating_duration_since(Instant::now());
            let grace = grace_for_next_group(left.as_secs_f64().round() as i64, &wanted);
            tracing::info!(priority, pods = group.len(), grace, "stopping pods");
            for view in &group {
                stopping_uids.insert(view.uid.clone());
                self.request_stop(view, grace);
            }
            let grace_end = Instant::now() + Duration::from_secs(grace.unsigned_abs());
            // Wait until none of the pods that were told to stop has a running container.
            let is_settled = |view: &PodView| !stopping_uids.contains(&view.uid) || !view.runs;
            self.wait_for_all(grace_end.min(deadline) + SLACK, is_settled)
                .await;
            // Unmount now, while the CSI drivers' pods still run. They have a higher priority, so
            // they are stopped later.
            let unmount_deadline = (Instant::now() + UNMOUNT_TIMEOUT).min(deadline + SLACK);
            let unmounts = futures::future::join_all(group.iter().map(|view| self.unmount(view)));
            let _ = tokio::time::timeout_at(unmount_deadline, unmounts).await;
        }
        // A node that runs from its offline cache has no API server to report to.
        if !matches!(self.offline, OfflineMode::Active(_)) {
            self.wait_until_reported().await;
        }
    }

    /// Groups the node's pods by priority, leaving out those with one of these UIDs.
    fn groups_except(&self, uids: &BTreeSet<String>) -> BTreeMap<i32, Vec<Arc<PodView>>> {
        let mut groups: BTreeMap<i32, Vec<Arc<PodView>>> = BTreeMap::new();
        for view in self.pods.list() {
            if !uids.contains(&view.uid) {
                let priority = view
                    .pod
                    .spec
                    .as_ref()
                    .map_or(0, caravel_pod::spec::priority);
                groups.entry(priority).or_default().push(view);
            }
        }
        groups
    }

    fn request_stop(&self, view: &PodView, grace: i64) {
        let has_offline_cache = !matches!(self.offline, OfflineMode::Disabled);
        let request = stop_request(&view.pod, grace, has_offline_cache);
        self.stop_requests.send_modify(|requests| {
            requests.insert(view.uid.clone(), request);
        });
    }

    /// Waits until the API server has each pod's final status, and then the Node's condition.
    async fn wait_until_reported(&self) {
        let is_reported = |view: &PodView| !view.runs && view.reported;
        let until = Instant::now() + REPORT_TIMEOUT;
        self.wait_for_all(until, is_reported).await;
        let mut node = self.reported_health.clone();
        let _ = tokio::time::timeout_at(until, node.wait_for(Health::is_shutting_down)).await;
    }

    /// Unmounts the pod's CSI volumes, unless one of its containers still runs.
    async fn unmount(&self, view: &PodView) {
        if self
            .pods
            .by_uid(&view.uid)
            .is_none_or(|current| !current.runs)
        {
            // A failure is reported as an Event, and the volume stays recorded for the next boot.
            let _ = self.csi.unpublish(&view.pod).await;
        }
    }

    async fn wait_for_all(&self, until: Instant, condition: impl Fn(&PodView) -> bool) {
        while Instant::now() < until && !self.pods.list().iter().all(|view| condition(view)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn longest_grace(group: &[Arc<PodView>]) -> i64 {
    let running = group.iter().filter(|view| view.runs);
    running
        .map(|view| plan::grace(&view.pod))
        .max()
        .unwrap_or(0)
}

/// Returns the grace period for the next priority group, in seconds. The group gets what it wants,
/// as far as that leaves enough for the later groups. If time is short, it gets an equal share.
///
/// `left` is the remaining budget. `wanted` has each group's longest grace period, in stop order.
///
/// ```text
/// left   wanted         result
/// 90     [30]           30       no more than it wants
/// 90     [3600, 10]     80       the later group keeps its 10
/// 90     [3600, 3600]   45       an equal share
/// ```
fn grace_for_next_group(left: i64, wanted: &[i64]) -> i64 {
    let Some((first, later)) = wanted.split_first() else {
        return 0;
    };
    let reserved = later
        .iter()
        .fold(0i64, |sum, seconds| sum.saturating_add(*seconds));
    // A later group that wants no time does not count when the budget is shared equally.
    let groups = 1 + later.iter().filter(|seconds| **seconds > 0).count();
    let equal = left / i64::try_from(groups).unwrap_or(i64::MAX);
    left.saturating_sub(reserved).max(equal).min(*first)
}

/// Decides whether the pod is suspended or failed. The first rule that matches applies:
///
/// 1. A static pod is suspended.
/// 2. A pod with `restartPolicy: Never` fails.
/// 3. A pod that a built-in controller replaces fails, unless the node has an *offline cache*. That
///    is a copy of API objects from which the node can run its pods without an API server. Such a
///    node keeps its pods, because the control plane may be unreachable after the boot.
/// 4. Any other pod is suspended.
fn stop_request(pod: &Pod, grace: i64, has_offline_cache: bool) -> StopRequest {
    let policy = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.restart_policy.as_deref());
    let is_static_pod = pod.metadata.uid.as_deref().is_some_and(is_static);
    let is_left_to_controller = || !has_offline_cache && is_replaced(pod);
    let runs_after_boot = is_static_pod || (!is_left_to_controller() && policy != Some("Never"));
    if runs_after_boot {
        return StopRequest::Suspend(grace);
    }
    StopRequest::Terminate(Termination {
        cause: Cause::Shutdown,
        message: "Pod was terminated in response to imminent node shutdown.".into(),
        grace,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_priority_group_leaves_time_for_the_higher_ones() {
        for (left, wanted, expected) in [
            (90, &[30][..], 30),
            (90, &[3600], 90),
            (90, &[30, 30, 30], 30),
            (90, &[3600, 10], 80),
            // The middle group wants no time, so only two groups share the 90 s.
            (90, &[3600, 0, 3600], 45),
            (90, &[i64::MAX, i64::MAX, i64::MAX], 30),
            (0, &[30, 30], 0),
        ] {
            assert_eq!(
                grace_for_next_group(left, wanted),
                expected,
                "{left} {wanted:?}"
            );
        }
    }

    #[test]
    fn only_pods_that_are_replaced_or_never_restart_fail() {
        for (owner, policy, fails) in [
            (Some(("apps/v1", "ReplicaSet")), "Always", true),
            (Some(("batch/v1", "Job")), "OnFailure", true),
            // Neither a DaemonSet nor a custom kind counts as a controller that replaces pods.
            (Some(("apps/v1", "DaemonSet")), "Always", false),
            (Some(("example.com/v1", "StatefulSet")), "Always", false),
            (None, "Always", false),
            (None, "Never", true),
        ] {
            let owners = Vec::from_iter(owner.map(|(version, kind)| {
                json!({"apiVersion": version, "kind": kind, "name": "o", "uid": "o", "controller": true})
            }));
            let pod = json!({"metadata": {"uid": "u", "ownerReferences": owners}, "spec": {"restartPolicy": policy, "containers": []}});
            let pod = serde_json::from_value(pod).unwrap();
            let is_failed =
                |has_cache| matches!(stop_request(&pod, 5, has_cache), StopRequest::Terminate(_));
            assert_eq!(is_failed(false), fails, "{owner:?} {policy}");
            assert_eq!(is_failed(true), policy == "Never", "{owner:?} {policy}");
        }
    }
}
