//! Graceful node shutdown: stops pods in order of priority, lowest first, within one time budget.
//!
//! Upstream (`pkg/kubelet/nodeshutdown`) fails every pod. Here only pods that a built-in controller replaces, and pods that never
//! restart, are failed. The others run again after the boot. With the offline cache, only the latter are: no controller may be
//! reachable after the boot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_pod::spec::priority;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;

use crate::OfflineMode;
use crate::admission::Refusal;
use crate::context::NodeContext;
use crate::machine::health::{self, Health, Part};
use crate::pod::plan;
use crate::sources::static_pods::is_static;
use crate::status::pods::PodView;
use crate::status::termination::{Cause, Demand, Termination};

/// Beyond a grace period: the minimum that sidecars and hooks get, and the time to notice an exit.
const SLACK: Duration = Duration::from_secs(5);
/// How long the final statuses may take to reach the API.
const REPORT: Duration = Duration::from_secs(5);
/// For the CSI volumes of one group of pods.
const UNMOUNT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(100);

/// Waits for the machine's shutdown and stops the pods then. Returns early if only the daemon stops.
pub(crate) async fn drain_on_request(context: Arc<NodeContext>) {
    let drain = &context.config.drain;
    if drain.grace.is_zero() {
        return;
    }
    let work = async {
        let _pending = drain.pending.lock().await;
        drain.requested.cancelled().await;
        stop_pods(&context, drain.grace).await;
    };
    context.shutdown.run_until_cancelled(work).await;
}

async fn stop_pods(context: &NodeContext, budget: Duration) {
    let problem = "node is shutting down".to_owned();
    health::report(&context.health, Part::Shutdown, Some(problem));
    let deadline = Instant::now() + budget;
    let mut stopped = BTreeSet::new();
    let has_cache = !matches!(context.config.offline, OfflineMode::Disabled);
    loop {
        let mut by_priority: BTreeMap<i32, Vec<Arc<PodView>>> = BTreeMap::new();
        for view in context.pods.list() {
            if !stopped.contains(&view.uid) {
                let priority = view.pod.spec.as_ref().map_or(0, priority);
                by_priority.entry(priority).or_default().push(view);
            }
        }
        let wanted: Vec<i64> = by_priority.values().map(|it| longest_grace(it)).collect();
        let Some((priority, group)) = by_priority.pop_first() else {
            break;
        };
        let left = deadline.saturating_duration_since(Instant::now());
        let grace = share(left.as_secs_f64().round() as i64, &wanted);
        tracing::info!(priority, pods = group.len(), grace, "stopping pods");
        for view in &group {
            stopped.insert(view.uid.clone());
            context.demand(&view.uid, demand(&view.pod, grace, has_cache));
        }
        let until = Instant::now() + Duration::from_secs(grace.unsigned_abs());
        let has_stopped = |view: &PodView| !stopped.contains(&view.uid) || !view.runs;
        wait_for_all(context, until.min(deadline) + SLACK, has_stopped).await;
        // While the drivers still run: they have a higher priority.
        let until = (Instant::now() + UNMOUNT).min(deadline + SLACK);
        let unmounted = futures::future::join_all(group.iter().map(|it| unmount(context, it)));
        let _ = tokio::time::timeout_at(until, unmounted).await;
    }
    if context.is_offline() {
        return;
    }
    let is_reported = |view: &PodView| !view.runs && view.reported;
    let until = Instant::now() + REPORT;
    wait_for_all(context, until, is_reported).await;
    let mut node = context.reported_health.subscribe();
    let _ = tokio::time::timeout_at(until, node.wait_for(Health::is_shutting_down)).await;
}

async fn unmount(context: &NodeContext, view: &PodView) {
    if context.pods.by_uid(&view.uid).is_none_or(|it| !it.runs) {
        // A failure is an event, and the volume stays recorded for the next boot.
        let _ = crate::csi::unpublish::all(context, &view.pod).await;
    }
}

async fn wait_for_all(context: &NodeContext, until: Instant, holds: impl Fn(&PodView) -> bool) {
    while Instant::now() < until && !context.pods.list().iter().all(|view| holds(view)) {
        tokio::time::sleep(POLL).await;
    }
}

fn longest_grace(group: &[Arc<PodView>]) -> i64 {
    let running = group.iter().filter(|view| view.runs);
    running.map(|it| plan::grace(&it.pod)).max().unwrap_or(0)
}

/// The seconds that the first of the remaining groups gets: what the later ones leave, and at least an equal share.
fn share(left: i64, wanted: &[i64]) -> i64 {
    let Some((first, later)) = wanted.split_first() else {
        return 0;
    };
    let reserved = later.iter().fold(0i64, |sum, it| sum.saturating_add(*it));
    let groups = 1 + later.iter().filter(|seconds| **seconds > 0).count();
    let equal = left / i64::try_from(groups).unwrap_or(i64::MAX);
    left.saturating_sub(reserved).max(equal).min(*first)
}

fn demand(pod: &Pod, grace: i64, has_offline_cache: bool) -> Demand {
    let policy = pod
        .spec
        .as_ref()
        .and_then(|it| it.restart_policy.as_deref());
    let of_manifest = pod.metadata.uid.as_deref().is_some_and(is_static);
    if of_manifest || (has_offline_cache || !is_replaced(pod)) && policy != Some("Never") {
        return Demand::Suspend(grace);
    }
    Demand::Terminate(Termination {
        cause: Cause::Shutdown,
        message: "Pod was terminated in response to imminent node shutdown.".into(),
        grace,
    })
}

/// Rejects a new pod that its controller can place on another node. Any other waits for the next boot.
pub(crate) fn refusal(pod: &Pod) -> Option<Refusal> {
    is_replaced(pod).then(|| Refusal {
        reason: "NodeShutdown".into(),
        message: "Pod was rejected as the node is shutting down.".into(),
    })
}

fn is_replaced(pod: &Pod) -> bool {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.any(|owner| {
        let kind = (owner.api_version.as_str(), owner.kind.as_str());
        owner.controller == Some(true)
            && matches!(
                kind,
                ("apps/v1", "ReplicaSet" | "StatefulSet")
                    | ("batch/v1", "Job")
                    | ("v1", "ReplicationController")
            )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn no_priority_uses_up_the_time_of_a_higher_one() {
        for (left, wanted, expected) in [
            (90, &[30][..], 30),
            (90, &[3600], 90),
            (90, &[30, 30, 30], 30),
            (90, &[3600, 10], 80),
            (90, &[3600, 0, 3600], 45),
            (90, &[i64::MAX, i64::MAX, i64::MAX], 30),
            (0, &[30, 30], 0),
        ] {
            assert_eq!(share(left, wanted), expected, "{left} {wanted:?}");
        }
    }

    #[test]
    fn only_pods_that_are_replaced_or_never_restart_fail() {
        for (owner, policy, fails) in [
            (Some(("apps/v1", "ReplicaSet")), "Always", true),
            (Some(("batch/v1", "Job")), "OnFailure", true),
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
            let is_failed = |has_cache| matches!(demand(&pod, 5, has_cache), Demand::Terminate(_));
            assert_eq!(is_failed(false), fails, "{owner:?} {policy}");
            assert_eq!(is_failed(true), policy == "Never", "{owner:?} {policy}");
        }
    }
}
