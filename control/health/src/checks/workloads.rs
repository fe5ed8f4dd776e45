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
    // A Deployment's ReplicaSets are reported through the Deployment.
    for entry in entries.filter(|entry| {
        entry
            .meta
            .controller()
            .is_none_or(|owner| owner.kind != "Deployment")
    }) {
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
    let desired = spec.replicas.unwrap_or(status.desired_number_scheduled);
    let ready = status.ready_replicas;
    let extent = format!("{ready} of {desired} ready");
    let is_observed = status.observed_generation >= entry.meta.generation;
    let stalled = status
        .conditions
        .iter()
        .find(|condition| is_observed && condition.reason == "ProgressDeadlineExceeded");
    // A failing pod explains the problem best. So do pods that keep failing and being replaced.
    let failure_loop = || {
        pods.failure_loop(scan, &about, false)
            .filter(|_| desired > 0)
    };
    if let Some(mut finding) = pods.finding(scan, &about).or_else(failure_loop) {
        let prefix = stalled.map_or("", |_| "rollout stuck, ");
        finding.extent = format!("{prefix}{extent}, {}", finding.extent);
        if stalled.is_some() || (ready == 0 && desired > 0) {
            finding.severity = Severity::Problem;
        }
        return Some(finding);
    }
    let is_changing = pods.in_transition.contains(&about);
    let replica_failure = status.conditions.if_true("ReplicaFailure");
    if let Some(replica_failure) = replica_failure.filter(|condition| {
        !is_changing && scan.age(condition.last_transition_time) > RACE_GRACE_SECONDS
    }) {
        return Some(Finding {
            extent,
            fix: Fix::Edit(about.clone()),
            ..Finding::problem(&about, &replica_failure.reason, &replica_failure.message)
        });
    }
    if let Some(stalled) = stalled {
        return Some(Finding {
            extent,
            ..Finding::problem(&about, "RolloutStuck", &stalled.message)
        });
    }
    let has_rolling_updates = !spec.paused
        && spec.update_strategy.r#type != "OnDelete"
        && !about.kind.starts_with("Replica");
    let (reason, cause) = if is_changing {
        return None;
    } else if ready < desired && spec.paused {
        ("Unavailable", "It is paused, and lacks pods.")
    } else if ready < desired {
        ("Unavailable", "It lacks pods, and none is starting.")
    } else if !is_observed {
        (
            "NotReconciled",
            "Its controller has not acted on its latest change.",
        )
    } else if has_rolling_updates
        && status.updated_replicas
            < desired.saturating_sub(spec.update_strategy.rolling_update.partition)
    {
        ("RolloutStuck", "Its outdated pods are not being replaced.")
    } else if ready > desired && !spec.paused {
        ("ScaleDownStuck", "Its surplus pods are not being deleted.")
    } else {
        return None;
    };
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

/// The finding about a workload that differs from its spec and has not changed for
/// `unchanged_seconds`.
///
/// If there was a Warning event since the last change, the finding has that event's reason and
/// message, and appears after `RACE_GRACE_SECONDS`. Otherwise it has the given `reason` and
/// `cause`, and appears after `allowed` seconds. Until then, the workload counts as in progress.
pub(crate) fn stuck(
    scan: &Scan<'_>,
    entry: &Entry,
    about: &Reference,
    unchanged_seconds: i64,
    allowed: i64,
    (reason, cause): (&str, &str),
) -> Option<Finding> {
    let warnings = events::of(scan, entry);
    let warning = warnings
        .first()
        .filter(|event| scan.age(event.last_seen()) <= unchanged_seconds + events::SKEW_SECONDS);
    match warning {
        Some(event) if unchanged_seconds > RACE_GRACE_SECONDS => {
            Some(Finding::problem(about, &event.reason, &event.message))
        }
        None if unchanged_seconds > allowed => Some(Finding::problem(about, reason, cause)),
        _ => {
            scan.count_in_progress();
            None
        }
    }
}
