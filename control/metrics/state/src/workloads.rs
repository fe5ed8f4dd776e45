//! Writes the kube-state-metrics series of workloads, PodDisruptionBudgets and autoscalers.
//!
//! `out` adds the kind's prefix, such as `kube_deployment_`, and the object's labels to each
//! series. Its methods write these series:
//!
//! - `counts` writes one for each pair of a metric name and a field. A missing field counts as 0.
//! - `optional` writes a field's value, unless the field is unset.
//! - `named` and `info` write the value 1, with the given fields as labels.
//! - `put` writes the given labels and value.

use serde_json::Value;

use crate::page::{Subject, items};

fn generations(out: &mut Subject<'_>, object: &Value) {
    out.counts(
        &object["metadata"],
        &[("metadata_generation", "generation")],
    );
    out.counts(
        &object["status"],
        &[("status_observed_generation", "observedGeneration")],
    );
}

const REPLICAS: &[(&str, &str)] = &[
    ("status_replicas", "replicas"),
    ("status_replicas_ready", "readyReplicas"),
    ("status_replicas_available", "availableReplicas"),
    ("status_replicas_updated", "updatedReplicas"),
];

pub(crate) fn deployment(out: &mut Subject<'_>, deployment: &Value) {
    let status = &deployment["status"];
    generations(out, deployment);
    out.counts(
        &deployment["spec"],
        &[("spec_replicas", "replicas"), ("spec_paused", "paused")],
    );
    out.counts(status, REPLICAS);
    out.counts(
        status,
        &[("status_replicas_unavailable", "unavailableReplicas")],
    );
    out.conditions(status);
}

pub(crate) fn replica_set(out: &mut Subject<'_>, set: &Value) {
    generations(out, set);
    out.owners(set);
    out.counts(&set["spec"], &[("spec_replicas", "replicas")]);
    out.counts(
        &set["status"],
        &[
            ("status_replicas", "replicas"),
            ("status_ready_replicas", "readyReplicas"),
        ],
    );
}

pub(crate) fn stateful_set(out: &mut Subject<'_>, set: &Value) {
    let status = &set["status"];
    generations(out, set);
    out.counts(&set["spec"], &[("replicas", "replicas")]);
    out.counts(status, REPLICAS);
    out.counts(status, &[("status_replicas_current", "currentReplicas")]);
    out.named(
        "status_current_revision",
        "revision",
        &status["currentRevision"],
    );
    out.named(
        "status_update_revision",
        "revision",
        &status["updateRevision"],
    );
}

pub(crate) fn daemon_set(out: &mut Subject<'_>, set: &Value) {
    generations(out, set);
    out.counts(
        &set["status"],
        &[
            ("status_current_number_scheduled", "currentNumberScheduled"),
            ("status_desired_number_scheduled", "desiredNumberScheduled"),
            ("status_updated_number_scheduled", "updatedNumberScheduled"),
            ("status_number_available", "numberAvailable"),
            ("status_number_unavailable", "numberUnavailable"),
            ("status_number_misscheduled", "numberMisscheduled"),
            ("status_number_ready", "numberReady"),
        ],
    );
}

pub(crate) fn budget(out: &mut Subject<'_>, budget: &Value) {
    out.counts(
        &budget["status"],
        &[
            ("status_current_healthy", "currentHealthy"),
            ("status_desired_healthy", "desiredHealthy"),
            ("status_expected_pods", "expectedPods"),
            ("status_pod_disruptions_allowed", "disruptionsAllowed"),
            ("status_observed_generation", "observedGeneration"),
        ],
    );
}

pub(crate) fn job(out: &mut Subject<'_>, job: &Value) {
    let status = &job["status"];
    out.put("info", &[], 1);
    out.owners(job);
    out.optional("spec_completions", &job["spec"]["completions"]);
    out.optional("spec_parallelism", &job["spec"]["parallelism"]);
    out.counts(
        status,
        &[
            ("status_active", "active"),
            ("status_succeeded", "succeeded"),
            ("status_failed", "failed"),
        ],
    );
    out.optional("status_start_time", &status["startTime"]);
    out.optional("status_completion_time", &status["completionTime"]);
    out.condition("complete", status, "Complete");
    out.condition("failed", status, "Failed");
}

pub(crate) fn cron_job(out: &mut Subject<'_>, job: &Value) {
    let (spec, status) = (&job["spec"], &job["status"]);
    out.info(
        "info",
        spec,
        &[
            ("schedule", "/schedule"),
            ("concurrency_policy", "/concurrencyPolicy"),
        ],
    );
    out.counts(spec, &[("spec_suspend", "suspend")]);
    out.put("status_active", &[], items(&status["active"]).len() as f64);
    out.optional("status_last_schedule_time", &status["lastScheduleTime"]);
    out.optional("status_last_successful_time", &status["lastSuccessfulTime"]);
}

pub(crate) fn autoscaler(out: &mut Subject<'_>, autoscaler: &Value) {
    let (spec, status) = (&autoscaler["spec"], &autoscaler["status"]);
    out.info(
        "info",
        &spec["scaleTargetRef"],
        &[
            ("scaletargetref_api_version", "/apiVersion"),
            ("scaletargetref_kind", "/kind"),
            ("scaletargetref_name", "/name"),
        ],
    );
    out.counts(
        spec,
        &[
            ("spec_min_replicas", "minReplicas"),
            ("spec_max_replicas", "maxReplicas"),
        ],
    );
    out.counts(
        status,
        &[
            ("status_current_replicas", "currentReplicas"),
            ("status_desired_replicas", "desiredReplicas"),
        ],
    );
    out.conditions(status);
}
