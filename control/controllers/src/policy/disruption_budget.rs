//! Computes how many disruptions each PodDisruptionBudget allows. Follows
//! `pkg/controller/disruption`.
//!
//! Unlike upstream, Caravel's API server evicts a pod and decrements its budget in one transaction,
//! and so never adds the pod to `status.disruptedPods`. Entries that other clients write there are
//! still honoured.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::{Kind, ObjectName, time};
use caravel_store::{Entry, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on, on_any};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};
use crate::query::ownership::OwnerId;
use crate::query::pod_summary::PodSummary;
use crate::query::selectors::{Selects, selecting};

mod scale;
#[cfg(test)]
mod tests;

pub const CONTROLLER: Controller = Controller {
    name: "disruption",
    identity: "disruption-controller",
    workers: 2,
    wakes: &[
        on::<PodDisruptionBudget>(itself),
        on::<Pod>(budgets_of_pod).if_any::<PodDisruptionBudget>(),
        on_any(budgets_of_workload).if_any::<PodDisruptionBudget>(),
    ],
    reconcile,
};

const ALLOWED: &str = "DisruptionAllowed";

/// Seconds for which a pod listed in `status.disruptedPods` is expected to be deleted.
const DELETION_TIMEOUT_SECONDS: i64 = 120;

/// Enqueues the budgets that select the changed pod, or selected it before the change.
fn budgets_of_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    let mut budgets = selecting::<PodDisruptionBudget>(changed.cluster, changed.meta());
    if let Some(old) = changed
        .previous
        .filter(|old| old.meta.labels != changed.meta().labels)
    {
        budgets.extend(selecting::<PodDisruptionBudget>(changed.cluster, &old.meta));
    }
    budgets
}

/// When a workload's spec or owners change, enqueues the budgets of its pods, because the
/// expected number of pods may have changed.
fn budgets_of_workload(changed: &Changed<'_>) -> Vec<ObjectName> {
    let (cluster, meta) = (changed.cluster, changed.meta());
    let has_same_spec_and_owners =
        |old: &Arc<Entry>| old.meta.generation == meta.generation && old.meta.owners == meta.owners;
    if !changed.deleted && changed.previous.is_some_and(has_same_spec_and_owners) {
        return Vec::new();
    }
    let workload = OwnerId::of(meta);
    let replica_sets = workload.entries::<ReplicaSet>(cluster);
    let owners = replica_sets
        .map(|set| OwnerId::of(&set.meta))
        .chain([workload]);
    // Pods with the same namespace and labels have the same budgets, so check only one of them.
    let mut seen = BTreeSet::new();
    owners
        .flat_map(|owner| owner.entries::<Pod>(cluster))
        .filter(|pod| seen.insert((&pod.meta.namespace, &pod.meta.labels)))
        .flat_map(|pod| selecting::<PodDisruptionBudget>(cluster, &pod.meta))
        .collect()
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(budget) = cluster.get::<PodDisruptionBudget>(key)? else {
        return Ok(Plan::nothing());
    };
    let spec = budget.spec.clone().unwrap_or_default();
    let selector = budget.selector();
    let pods: Vec<_> = cluster.select::<Pod>(&key.namespace, &selector).collect();
    let mut status = budget.status.clone().unwrap_or_default();
    let mut plan = Plan::nothing();
    let mut events = Vec::new();
    // `expected` is the number of pods that should exist, and `desired` of them must be healthy.
    match scale::expected(cluster, &spec, &pods) {
        Ok((expected, desired)) => {
            let healthy = count_healthy_and_prune_disrupted(
                key,
                &pods,
                &mut status,
                context.now,
                &mut events,
            );
            status.observed_generation = budget.metadata.generation;
            let counts = PodCounts {
                expected,
                desired,
                healthy,
            };
            set_counts(&mut status, counts, context.now);
            // Requeue for the time at which an entry of `disruptedPods` expires.
            for since in status.disrupted_pods.iter().flat_map(BTreeMap::values) {
                plan.again(time::after(since.0, DELETION_TIMEOUT_SECONDS));
            }
        }
        // The previous counts are kept, because they decide whether an unready pod may be evicted.
        Err(why) => {
            set_allowed(&mut status, 0, "SyncFailed", &why, context.now);
            let message = format!("Failed to calculate the number of expected pods: {why}");
            events.push(warning(
                &*budget,
                "CalculateExpectedPodCountFailed",
                message,
            ));
        }
    }
    if budget.status.as_ref() == Some(&status) {
        return Ok(plan);
    }
    plan.push(Action::update_status(&PodDisruptionBudget {
        status: Some(status),
        ..(*budget).clone()
    }));
    // Events are emitted only together with a change of the status.
    if pods.is_empty() {
        let about = reference(&*budget);
        events.push(EventRecord::normal(
            about,
            CONTROLLER.identity,
            "NoPods",
            "No matching pods found",
        ));
    }
    if scale::needs_controllers(&spec) && pods.iter().any(|pod| pod.meta.controller().is_none()) {
        let message = "Pods without a controller count only where minAvailable is a number";
        events.push(warning(&*budget, "UnmanagedPods", message.to_owned()));
    }
    events.extend(overlap_warning(cluster, &pods));
    plan.actions.extend(events.into_iter().map(Action::Emit));
    Ok(plan)
}

fn warning(about: &impl Kind, reason: &'static str, message: String) -> EventRecord {
    EventRecord::warning(reference(about), CONTROLLER.identity, reason, message)
}

/// Counts the healthy pods. Also removes from `disruptedPods` each pod that has been deleted, or
/// that still exists after `DELETION_TIMEOUT_SECONDS`.
fn count_healthy_and_prune_disrupted(
    budget: &ObjectName,
    pods: &[&Arc<Entry>],
    status: &mut PodDisruptionBudgetStatus,
    now: Timestamp,
    events: &mut Vec<EventRecord>,
) -> i32 {
    let mut previously_disrupted = status.disrupted_pods.take().unwrap_or_default();
    let mut healthy = 0;
    let remaining = pods
        .iter()
        .copied()
        .filter(|pod| !pod.meta.is_terminating());
    for pod in remaining {
        let Some(summary) = PodSummary::of(pod) else {
            continue;
        };
        if let Some((name, since)) = previously_disrupted.remove_entry(&pod.meta.name) {
            // A pod that is about to be deleted stays listed, and does not count as healthy.
            if time::after(since.0, DELETION_TIMEOUT_SECONDS) > now {
                status
                    .disrupted_pods
                    .get_or_insert_default()
                    .insert(name, since);
                continue;
            }
            let message = format!("Pod was expected by PDB {budget} to be deleted but it wasn't");
            let decoded_pod = decoded::<Pod, _>([pod]).next();
            if let Some(decoded_pod) = decoded_pod {
                events.push(warning(&*decoded_pod, "NotDeleted", message));
            }
        }
        if summary.is_ready && !summary.is_terminal {
            healthy += 1;
        }
    }
    healthy
}

/// There should be `expected` pods, of which `desired` must be healthy.
#[derive(Clone, Copy)]
struct PodCounts {
    expected: i32,
    desired: i32,
    healthy: i32,
}

/// Sets the counts, and allows one disruption for each healthy pod beyond the desired number. A
/// budget that expects no pods allows no disruption.
fn set_counts(status: &mut PodDisruptionBudgetStatus, counts: PodCounts, now: Timestamp) {
    status.current_healthy = Some(counts.healthy);
    status.desired_healthy = Some(counts.desired);
    status.expected_pods = Some(counts.expected);
    let allowed = if counts.expected > 0 {
        (counts.healthy - counts.desired).max(0)
    } else {
        0
    };
    let reason = if allowed > 0 {
        "SufficientPods"
    } else {
        "InsufficientPods"
    };
    set_allowed(status, allowed, reason, "", now);
}

/// Sets the allowed disruptions and their condition.
fn set_allowed(
    status: &mut PodDisruptionBudgetStatus,
    allowed: i32,
    reason: &str,
    message: &str,
    now: Timestamp,
) {
    status.disruptions_allowed = Some(allowed);
    let mut condition = Condition {
        type_: ALLOWED.into(),
        status: if allowed > 0 { "True" } else { "False" }.into(),
        reason: reason.into(),
        message: message.into(),
        observed_generation: status.observed_generation,
        last_transition_time: time::time(now),
    };
    let conditions = status.conditions.get_or_insert_default();
    let Some(existing) = conditions
        .iter_mut()
        .find(|existing| existing.type_ == ALLOWED)
    else {
        conditions.push(condition);
        return;
    };
    if existing.status == condition.status {
        condition.last_transition_time = existing.last_transition_time.clone();
    }
    *existing = condition;
}

/// A warning for the first pod that more than one budget selects.
fn overlap_warning(cluster: &Cluster, pods: &[&Arc<Entry>]) -> Option<EventRecord> {
    // Pods with the same labels have the same budgets, so check only one of them.
    let mut seen = BTreeSet::new();
    let pod = pods
        .iter()
        .filter(|pod| seen.insert(&pod.meta.labels))
        .find(|pod| selecting::<PodDisruptionBudget>(cluster, &pod.meta).len() > 1)?;
    let message = format!(
        "Pod {:?}/{:?} matches multiple PodDisruptionBudgets, so it cannot be evicted.",
        pod.meta.namespace, pod.meta.name
    );
    let pod = pod.decode::<Pod>().ok()?;
    Some(warning(&*pod, "MultiplePodDisruptionBudgets", message))
}
