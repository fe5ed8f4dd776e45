//! Finds workloads whose replicas differ from their spec. A difference is reported once no pod is
//! starting or stopping.
//!
//! A [`Scan`] reads the cluster's objects and collects the findings. A finding is `about` one
//! object, and its `extent` says how much is affected, such as `0 of 3 ready`.

use crate::checks::pods::Pods;
use crate::events;
use crate::object::{Conditions, Object, StringMap};
use crate::report::{Finding, Fix, Reference, Severity};
use crate::scan::{CONTROLLER_GRACE_SECONDS, RACE_GRACE_SECONDS, Scan};
use caravel_store::Entry;
use serde::Deserialize;
use std::collections::BTreeMap;

const RESOURCES: [&str; 5] = [
    "deployments.apps",
    "statefulsets.apps",
    "daemonsets.apps",
    "replicasets.apps",
    "replicationcontrollers",
];

/// The labels in the pod templates of the workloads that have no ready pod, by namespace.
pub(crate) type UnreadyWorkloadLabels = BTreeMap<String, Vec<StringMap>>;

type Workload = Object<Spec, Status>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    replicas: Option<i32>,
    paused: bool,
    min_ready_seconds: i32,
    update_strategy: Strategy,
    template: Template,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Strategy {
    r#type: String,
    rolling_update: RollingUpdate,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RollingUpdate {
    partition: i32,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Template {
    metadata: TemplateMetadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TemplateMetadata {
    labels: StringMap,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    observed_generation: i64,
    desired_number_scheduled: i32,
    #[serde(alias = "numberReady")]
    ready_replicas: i32,
    #[serde(alias = "updatedNumberScheduled")]
    updated_replicas: i32,
    conditions: Conditions,
}

/// Reports the unhealthy workloads, and returns the pod labels of those without a ready pod.
pub(crate) fn check<'a>(scan: &Scan<'a>, pods: &Pods<'a>) -> UnreadyWorkloadLabels {
    let mut unready_labels = UnreadyWorkloadLabels::new();
    let entries = RESOURCES.iter().flat_map(|resource| scan.list(resource));
    for entry in entries {
        // A Deployment's ReplicaSets are reported through the Deployment.
        let owner = entry.meta.controller();
        if owner.is_some_and(|owner| owner.kind == "Deployment") {
            continue;
        }
        let Some(workload) = scan.parse::<Workload>(entry) else {
            continue;
        };
        if let Some(finding) = evaluate(scan, pods, entry, &workload) {
            scan.add(finding);
        }
        if workload.status.ready_replicas == 0 {
            unready_labels
                .entry(entry.meta.namespace.clone())
                .or_default()
                .push(workload.spec.template.metadata.labels);
        }
    }
    unready_labels
}

/// Returns the finding for the most specific cause that applies:
///
/// 1. A pod is unhealthy, or pods keep failing and being replaced.
/// 2. The workload's conditions report `ReplicaFailure`, or an exceeded progress deadline.
/// 3. The status differs from the spec, and has not changed for too long (`stuck`).
fn evaluate<'a>(
    scan: &Scan<'a>,
    pods: &Pods<'a>,
    entry: &Entry,
    workload: &Workload,
) -> Option<Finding> {
    let Workload {
        metadata,
        spec,
        status,
    } = workload;
    let about = scan.reference(entry);
    let desired = desired_replicas(workload);
    let ready = status.ready_replicas;
    let extent = format!("{ready} of {desired} ready");
    let is_observed = status.observed_generation >= entry.meta.generation;
    // If the controller has not seen the latest spec, the condition is about an earlier rollout.
    let deadline_exceeded = status
        .conditions
        .iter()
        .find(|condition| is_observed && condition.reason == "ProgressDeadlineExceeded");
    let failure_loop = || {
        // Unlike a Job, these workloads are assumed to replace a failed pod without a back-off.
        let is_backing_off = false;
        let finding = pods.failure_loop(scan, &about, is_backing_off);
        if desired > 0 { finding } else { None }
    };
    if let Some(mut finding) = pods.finding(scan, &about).or_else(failure_loop) {
        let prefix = if deadline_exceeded.is_some() {
            "rollout stuck, "
        } else {
            ""
        };
        finding.extent = format!("{prefix}{extent}, {}", finding.extent);
        if deadline_exceeded.is_some() || (ready == 0 && desired > 0) {
            finding.severity = Severity::Problem;
        }
        return Some(finding);
    }
    let has_starting_or_stopping_pod = pods.in_transition.contains(&about);
    // A `ReplicaFailure` is ignored at first, because objects that were applied together may race.
    if !has_starting_or_stopping_pod
        && let Some(replica_failure) = status.conditions.if_true("ReplicaFailure")
        && scan.age(replica_failure.last_transition_time) > RACE_GRACE_SECONDS
    {
        return Some(Finding {
            extent,
            fix: Fix::Edit(about.clone()),
            ..Finding::problem(&about, &replica_failure.reason, &replica_failure.message)
        });
    }
    if let Some(condition) = deadline_exceeded {
        return Some(Finding {
            extent,
            ..Finding::problem(&about, "RolloutStuck", &condition.message)
        });
    }
    if has_starting_or_stopping_pod {
        return None;
    }
    let (reason, cause) = difference_from_spec(workload, &about, is_observed)?;
    let unchanged_seconds = scan.age(metadata.changed().max(status.conditions.changed()));
    let finding = stuck(
        scan,
        entry,
        &about,
        unchanged_seconds,
        CONTROLLER_GRACE_SECONDS + i64::from(spec.min_ready_seconds),
        (reason, cause),
    )?;
    Some(Finding { extent, ..finding })
}

fn desired_replicas(workload: &Workload) -> i32 {
    // A DaemonSet has no `replicas`.
    let of_daemon_set = workload.status.desired_number_scheduled;
    workload.spec.replicas.unwrap_or(of_daemon_set)
}

/// Returns a finding's reason and cause if the status differs from the spec. `is_observed` says
/// whether the controller has seen the latest spec.
fn difference_from_spec(
    workload: &Workload,
    about: &Reference,
    is_observed: bool,
) -> Option<(&'static str, &'static str)> {
    let Workload { spec, status, .. } = workload;
    let desired = desired_replicas(workload);
    let ready = status.ready_replicas;
    // ReplicaSets and ReplicationControllers never replace their outdated pods.
    let has_rolling_updates = !spec.paused
        && spec.update_strategy.r#type != "OnDelete"
        && !about.kind.starts_with("Replica");
    // A StatefulSet leaves the pods below its partition outdated on purpose.
    let desired_updated = desired.saturating_sub(spec.update_strategy.rolling_update.partition);
    if ready < desired && spec.paused {
        Some(("Unavailable", "It is paused, and lacks pods."))
    } else if ready < desired {
        Some(("Unavailable", "It lacks pods, and none is starting."))
    } else if !is_observed {
        Some((
            "NotReconciled",
            "Its controller has not acted on its latest change.",
        ))
    } else if has_rolling_updates && status.updated_replicas < desired_updated {
        Some(("RolloutStuck", "Its outdated pods are not being replaced."))
    } else if ready > desired && !spec.paused {
        Some(("ScaleDownStuck", "Its surplus pods are not being deleted."))
    } else {
        None
    }
}

/// The finding about a workload that differs from its spec and has not changed for
/// `unchanged_seconds`.
///
/// If there was a Warning event since the last change, the finding has that event's reason and
/// message, and appears after `RACE_GRACE_SECONDS`. Otherwise it has the given `reason` and
/// `cause`, and appears after `grace_seconds`. Until then, the workload counts as in progress.
pub(crate) fn stuck(
    scan: &Scan<'_>,
    entry: &Entry,
    about: &Reference,
    unchanged_seconds: i64,
    grace_seconds: i64,
    (reason, cause): (&str, &str),
) -> Option<Finding> {
    let warnings = events::of(scan, entry);
    // Ignore a warning from before the last change. Timestamps may be off by `SKEW_SECONDS`.
    let warning = warnings
        .first()
        .filter(|event| scan.age(event.last_seen()) <= unchanged_seconds + events::SKEW_SECONDS);
    match warning {
        Some(event) if unchanged_seconds > RACE_GRACE_SECONDS => {
            Some(Finding::problem(about, &event.reason, &event.message))
        }
        None if unchanged_seconds > grace_seconds => Some(Finding::problem(about, reason, cause)),
        _ => {
            scan.count_in_progress();
            None
        }
    }
}
