//! Deletes Succeeded and Failed pods while the cluster has more of them than
//! `--terminated-pod-gc-threshold`.
//!
//! Upstream (`pkg/controller/podgc`) deletes evicted pods first, then the oldest. This controller
//! applies that order within the namespace that has the most terminated pods, so that one tenant's
//! many pods do not cause the deletion of another tenant's few.

use std::collections::BinaryHeap;
use std::sync::Arc;

use caravel_api::{Key, Kind, ObjectName, time};
use caravel_store::{Entry, Undecodable, View};
use imbl::{OrdMap, OrdSet};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, Pod};

use super::pod_status::PodStatus;
use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext, on};
use crate::engine::writes::action::{Action, Deletion, Plan};
use crate::query::mentions;

pub const CONTROLLER: Controller = Controller {
    name: "terminated-pod-gc",
    identity: "pod-garbage-collector",
    workers: 1,
    // The controller has one key, which requeues itself periodically. This handler enqueues the key
    // for the first time. It watches Namespaces only because at least one always exists.
    wakes: &[on::<Namespace>(|_| vec![ObjectName::cluster("pods")])],
    reconcile,
};

const BATCH: usize = 500;
const PERIOD_SECONDS: i64 = 20;

/// A terminated pod. Candidates sort in the order of their deletion.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    /// `false` sorts first, so evicted pods are deleted first.
    is_not_evicted: bool,
    created: Option<Timestamp>,
    key: Key,
}

impl Candidate {
    fn of(pod: &Entry) -> Option<Self> {
        // Search the JSON for a terminal phase first, which is much cheaper than decoding it.
        if !mentions::terminal_phase(pod) {
            return None;
        }
        let status = PodStatus::of(pod);
        if !status.is_terminal() || pod.meta.is_terminating() {
            return None;
        }
        Some(Candidate {
            is_not_evicted: !status.is_evicted(),
            created: pod.meta.created,
            key: pod.key.clone(),
        })
    }
}

/// The terminated pods by namespace. The store keeps this [`View`] up to date as pods change.
#[derive(Clone, Default)]
struct Terminated(OrdMap<String, OrdSet<Candidate>>);

impl View for Terminated {
    type Kind = Pod;

    fn add(&mut self, entry: &Arc<Entry>) {
        if let Some(pod) = Candidate::of(entry) {
            self.0
                .entry(entry.meta.namespace.clone())
                .or_default()
                .insert(pod);
        }
    }

    fn remove(&mut self, entry: &Arc<Entry>) {
        let namespace = &entry.meta.namespace;
        if let Some(pods) = self.0.get_mut(namespace)
            && let Some(pod) = Candidate::of(entry)
        {
            pods.remove(&pod);
            if pods.is_empty() {
                self.0.remove(namespace);
            }
        }
    }
}

impl Terminated {
    /// Returns up to [`BATCH`] pods to delete. Each is taken from the namespace that has the most
    /// terminated pods left.
    fn excess(&self, threshold: usize) -> Vec<&Key> {
        let total: usize = self.0.values().map(OrdSet::len).sum();
        let count = total.saturating_sub(threshold).min(BATCH);
        // There is one queue of pods for each namespace.
        let mut queues = Vec::new();
        let mut longest_first: BinaryHeap<(usize, usize)> = BinaryHeap::new();
        for (index, pods) in self.0.values().enumerate() {
            queues.push(pods.iter());
            longest_first.push((pods.len(), index));
        }
        let mut keys = Vec::new();
        for _ in 0..count {
            let Some((length, index)) = longest_first.pop() else {
                break;
            };
            let Some(pod) = queues[index].next() else {
                break;
            };
            keys.push(&pod.key);
            longest_first.push((length - 1, index));
        }
        keys
    }
}

fn reconcile(
    cluster: &Cluster,
    _: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let threshold = context.settings.terminated_pod_threshold;
    let mut plan = Plan::nothing();
    let is_enabled = threshold > 0;
    if is_enabled && cluster.count_of(Pod::resource_type(), None) > threshold {
        let terminated = cluster.view::<Terminated>();
        let excess = terminated.excess(threshold).into_iter();
        for entry in excess.filter_map(|key| cluster.entry(key)) {
            plan.push(Action::Delete {
                resource_type: Pod::resource_type().into(),
                name: entry.key.object(),
                how: Deletion {
                    uid: entry.meta.uid.clone(),
                    grace_seconds: Some(0),
                    ..Deletion::default()
                },
                events: None,
            });
        }
    }
    let is_batch_full = plan.actions.len() == BATCH;
    let requeue_seconds = if is_batch_full { 1 } else { PERIOD_SECONDS };
    plan.again(time::after(context.now, requeue_seconds));
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use crate::settings::Settings;
    use crate::testing::{cluster, decide};

    #[tokio::test]
    async fn the_fullest_namespace_loses_evicted_pods_first_then_the_oldest() {
        let pods = [
            ("quiet", "oldest", 0, "phase: Succeeded"),
            // The JSON of this pod contains `Failed`, but not as its phase.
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
            // A threshold of 0 disables the controller.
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
