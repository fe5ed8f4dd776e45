//! Ranks pods for deletion in a scale-down.
//!
//! Follows `ActivePodsWithRanks` in `pkg/controller/controller_utils.go`. The type `Key` lists the
//! criteria in order of precedence. Unlike upstream, idle pods are deleted before busy ones with
//! the same deletion cost.
//!
//! An [`Outline`] is a copy of a pod without its large fields.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use caravel_api::ObjectMetaExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use crate::autoscaling::{Activity, BusyPods};
use crate::query::annotations::DELETION_COST;
use crate::query::outline::Outline;
use crate::workload::pods;

/// Sorts `pods` into the order of deletion. `related` holds the pods of all ReplicaSets that have
/// the same owner, such as a Deployment.
pub fn sort(pods: &mut [Outline<Pod>], related: &[Outline<Pod>], now: Timestamp) {
    sort_idle_first(pods, related, &BusyPods::default(), now);
}

/// As [`sort`], for a workload that may have an autoscaler. `busy` has the pods that the autoscaler
/// knows to be handling work.
pub fn sort_idle_first(
    pods: &mut [Outline<Pod>],
    related: &[Outline<Pod>],
    busy: &BusyPods,
    now: Timestamp,
) {
    let mut on_node: BTreeMap<&str, usize> = BTreeMap::new();
    for pod in related.iter().filter(|pod| pods::is_active(pod)) {
        *on_node.entry(node(pod)).or_default() += 1;
    }
    pods.sort_by_cached_key(|pod| {
        key(
            pod,
            busy.activity(pod),
            on_node.get(node(pod)).copied().unwrap_or_default(),
            now,
        )
    });
}

fn node(pod: &Pod) -> &str {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.node_name.as_deref())
        .unwrap_or_default()
}

/// The sort key of a pod. The pod with the lowest key is deleted first, so an unscheduled pod is
/// deleted before a scheduled one, and a new pod before an old one.
type Key = (
    bool,           // is scheduled
    u8,             // phase
    bool,           // is ready
    i32,            // deletion cost
    Activity,       // idle or busy
    Reverse<usize>, // related pods on the same node
    u32,            // logarithm of the time since it became ready
    Reverse<i32>,   // restarts
    u32,            // logarithm of the age
    String,         // UID, to break ties
);

fn key(pod: &Pod, activity: Activity, related_on_node: usize, now: Timestamp) -> Key {
    let phase = match pods::phase(pod) {
        "Pending" => 0,
        "Unknown" => 1,
        _ => 2,
    };
    let cost = pod
        .metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(DELETION_COST)?.parse().ok())
        .unwrap_or(0);
    let restarts = pod
        .status
        .iter()
        .flat_map(|status| status.container_statuses.iter().flatten())
        .map(|status| status.restart_count)
        .max()
        .unwrap_or(0);
    (
        !node(pod).is_empty(),
        phase,
        pods::is_ready(pod),
        cost,
        activity,
        Reverse(related_on_node),
        pods::ready_since(pod).map_or(0, |since| magnitude(since, now)),
        Reverse(restarts),
        pod.metadata
            .creation_timestamp
            .as_ref()
            .map_or(0, |created| magnitude(created.0, now)),
        pod.metadata.uid().to_owned(),
    )
}

/// The binary logarithm of the seconds from `since` to `now`, so that pods of a similar age rank equally.
fn magnitude(since: Timestamp, now: Timestamp) -> u32 {
    u64::try_from(now.as_second() - since.as_second())
        .ok()
        .and_then(u64::checked_ilog2)
        .map_or(0, |log| log + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// A pod that was created at second 1000. `ready_at` is the second at which it became ready, or
    /// 0 if it is not ready. `cost` is its deletion cost.
    fn pod(
        name: &str,
        node: &str,
        phase: &str,
        ready_at: i64,
        cost: i32,
        restarts: i32,
    ) -> Outline<Pod> {
        let time = |second| caravel_api::time::rfc3339(Timestamp::from_second(second).unwrap());
        let mut object = json!({"metadata": {"name": name, "uid": name, "creationTimestamp": time(1000)}, "spec": {"containers": []},
            "status": {"phase": phase, "containerStatuses": [{"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": restarts}]}});
        if !node.is_empty() {
            object["spec"]["nodeName"] = node.into();
        }
        if ready_at > 0 {
            object["status"]["conditions"] =
                json!([{"type": "Ready", "status": "True", "lastTransitionTime": time(ready_at)}]);
        }
        if cost != 0 {
            object["metadata"]["annotations"] = json!({DELETION_COST: cost.to_string()});
        }
        serde_json::from_value::<Pod>(object).unwrap().into()
    }

    #[test]
    fn the_least_useful_pod_is_deleted_first() {
        const LONG_AGO: i64 = 1000;
        const RECENTLY: i64 = 99_000;
        const NOT_READY: i64 = 0;
        const NO_COST: i32 = 0;
        const LOW_COST: i32 = -5;
        const NO_RESTARTS: i32 = 0;
        const MANY_RESTARTS: i32 = 9;
        let pods = [
            pod("old", "n1", "Running", LONG_AGO, NO_COST, NO_RESTARTS),
            pod("recent", "n1", "Running", RECENTLY, NO_COST, NO_RESTARTS),
            pod("cheap", "n1", "Running", LONG_AGO, LOW_COST, NO_RESTARTS),
            pod("unready", "n1", "Running", NOT_READY, NO_COST, NO_RESTARTS),
            pod("pending", "n1", "Pending", NOT_READY, NO_COST, NO_RESTARTS),
            pod("unassigned", "", "Pending", NOT_READY, NO_COST, NO_RESTARTS),
            pod(
                "restarted",
                "n1",
                "Running",
                LONG_AGO,
                NO_COST,
                MANY_RESTARTS,
            ),
            pod("alone", "n2", "Running", RECENTLY, NO_COST, NO_RESTARTS),
        ];
        let mut sorted = pods.to_vec();
        sort(&mut sorted, &pods, Timestamp::from_second(100_000).unwrap());
        let names: Vec<&str> = sorted
            .iter()
            .map(|pod| pod.metadata.name.as_deref().unwrap())
            .collect();
        assert_eq!(
            names,
            [
                "unassigned",
                "pending",
                "unready",
                "cheap",
                "recent",
                "restarted",
                "old",
                "alone"
            ]
        );
    }
}
