//! Deletes Succeeded and Failed pods while the cluster has more of them than `--terminated-pod-gc-threshold`.
//!
//! Upstream (`pkg/controller/podgc`) deletes evicted pods first, then the oldest. Here that order applies within the namespace
//! that has the most terminated pods, so that one tenant's pods never push out another's.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use caravel_api::{Kind, ObjectName, time};
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use serde::Deserialize;

use crate::action::{Action, Deletion, Plan};
use crate::cluster::Cluster;
use crate::controller::{Controller, ReconcileContext, on};

pub const CONTROLLER: Controller = Controller {
    name: "terminated-pod-gc",
    identity: "pod-garbage-collector",
    workers: 1,
    // There is always a namespace, so the first reconcile comes at the start.
    wakes: &[on::<Namespace>(|_| vec![ObjectName::cluster("pods")])],
    reconcile,
};

const BATCH: usize = 500;
const PERIOD_SECONDS: i64 = 20;

/// The part of a pod that is decoded.
#[derive(Deserialize)]
struct Outline {
    status: Status,
}

#[derive(Deserialize)]
struct Status {
    phase: String,
    reason: Option<String>,
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let threshold = context.settings.terminated_pod_threshold;
    let range = Pod::row().prefix(None);
    let mut plan = Plan::nothing();
    if threshold > 0 && cluster.list(&range).nth(threshold).is_some() {
        for entry in excess(cluster.list(&range), threshold) {
            plan.push(Action::Delete {
                row: Pod::row().into(),
                name: entry.key.object(),
                how: Deletion {
                    uid: entry.meta.uid.clone(),
                    grace_seconds: Some(0),
                    ..Deletion::default()
                },
                note: None,
            });
        }
    }
    let more = plan.actions.len() == BATCH;
    plan.again(time::after(
        context.now,
        if more { 1 } else { PERIOD_SECONDS },
    ));
    Ok(plan)
}

/// At most one batch of the pods above the threshold, in the order of their deletion.
fn excess<'a>(pods: impl Iterator<Item = &'a Arc<Entry>>, threshold: usize) -> Vec<&'a Entry> {
    let mut by_namespace: BTreeMap<&str, Vec<(bool, &Entry)>> = BTreeMap::new();
    for entry in pods.filter(|entry| !entry.meta.is_terminating()) {
        if let Some(evicted) = terminated(entry) {
            let pods = by_namespace.entry(&entry.meta.namespace).or_default();
            pods.push((evicted, entry));
        }
    }
    let mut queues: Vec<_> = by_namespace.into_values().collect();
    let total: usize = queues.iter().map(Vec::len).sum();
    for queue in &mut queues {
        // The next to be deleted is the last.
        queue.sort_by_key(|(evicted, entry)| (*evicted, Reverse(entry.meta.created)));
    }
    let mut longest: BinaryHeap<_> = queues.iter().map(Vec::len).zip(0..).collect();
    let next = || {
        let (length, index): (usize, usize) = longest.pop()?;
        longest.push((length.checked_sub(1)?, index));
        queues[index].pop().map(|(_, entry)| entry)
    };
    std::iter::from_fn(next)
        .take(total.saturating_sub(threshold).min(BATCH))
        .collect()
}

/// For a terminated pod, whether it was evicted.
fn terminated(entry: &Entry) -> Option<bool> {
    let mentions = |text: &str| memchr::memmem::find(&entry.json, text.as_bytes()).is_some();
    if !mentions("\"Succeeded\"") && !mentions("\"Failed\"") {
        return None;
    }
    let Outline { status } = serde_json::from_slice(&entry.json).ok()?;
    matches!(status.phase.as_str(), "Succeeded" | "Failed")
        .then(|| status.reason.as_deref() == Some("Evicted"))
}

#[cfg(test)]
mod tests {
    use crate::settings::Settings;
    use crate::testing::{cluster, decide};

    #[tokio::test]
    async fn the_fullest_namespace_loses_evicted_pods_first_then_the_oldest() {
        let pods = [
            ("quiet", "oldest", 0, "phase: Succeeded"),
            ("busy", "running", 1, "phase: Running, reason: Failed"),
            ("busy", "old", 2, "phase: Failed"),
            ("busy", "new", 3, "phase: Succeeded"),
            ("busy", "evicted", 4, "phase: Failed, reason: Evicted"),
        ]
        .map(|(namespace, name, second, status)| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, namespace: {namespace}, uid: {name}, \
                 creationTimestamp: '2026-01-01T00:00:0{second}Z'}}, spec: {{containers: []}}, status: {{{status}}}}}"
            )
        });
        let (store, _) = cluster(&pods).await;
        for (threshold, expected) in [
            (0, vec![]),
            (4, vec![]),
            (3, vec!["busy/evicted"]),
            (2, vec!["busy/evicted", "busy/old"]),
        ] {
            let settings = Settings {
                terminated_pod_threshold: threshold,
                ..Settings::default()
            };
            let plan = decide(&super::CONTROLLER, &store.snapshot(), "pods", &settings).to_string();
            let deleted: Vec<_> = plan
                .lines()
                .filter_map(|line| line.strip_prefix("delete pod "))
                .collect();
            assert_eq!(deleted, expected, "threshold {threshold}");
        }
    }
}
