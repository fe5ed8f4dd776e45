//! Writes the kube-state-metrics series of workloads, PodDisruptionBudgets and autoscalers.
//!
//! `out` adds the kind's prefix, such as `kube_deployment_`, and the labels that identify the
//! object to each series. `values_or_zero` takes pairs of a metric name and a field. `info` and
//! `label_if_set` write a series of value 1, with the given fields as labels.

use serde_json::Value;

use crate::page::{SeriesWriter, items};

fn generations(out: &mut SeriesWriter<'_>, object: &Value) {
    out.values_or_zero(
        &object["metadata"],
        &[("metadata_generation", "generation")],
    );
    out.values_or_zero(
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

pub(crate) fn deployment(out: &mut SeriesWriter<'_>, deployment: &Value) {
    let status = &deployment["status"];
    generations(out, deployment);
    out.values_or_zero(
        &deployment["spec"],
        &[("spec_replicas", "replicas"), ("spec_paused", "paused")],
    );
    out.values_or_zero(status, REPLICAS);
    out.values_or_zero(
        status,
        &[("status_replicas_unavailable", "unavailableReplicas")],
    );
    out.conditions(status);
}

pub(crate) fn replica_set(out: &mut SeriesWriter<'_>, set: &Value) {
    generations(out, set);
    out.owners(set);
    out.values_or_zero(&set["spec"], &[("spec_replicas", "replicas")]);
    out.values_or_zero(
        &set["status"],
        &[
            ("status_replicas", "replicas"),
            ("status_ready_replicas", "readyReplicas"),
        ],
    );
}

pub(crate) fn stateful_set(out: &mut SeriesWriter<'_>, set: &Value) {
    let status = &set["status"];
    generations(out, set);
    out.values_or_zero(&set["spec"], &[("replicas", "replicas")]);
    out.values_or_zero(status, REPLICAS);
    out.values_or_zero(status, &[("status_replicas_current", "currentReplicas")]);
    out.label_if_set(
        "status_current_revision",
        "revision",
        &status["currentRevision"],
    );
    out.label_if_set(
        "status_update_revision",
        "revision",
        &status["updateRevision"],
    );
}

pub(crate) fn daemon_set(out: &mut SeriesWriter<'_>, set: &Value) {
    generations(out, set);
    out.values_or_zero(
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

pub(crate) fn budget(out: &mut SeriesWriter<'_>, budget: &Value) {
    out.values_or_zero(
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

pub(crate) fn job(out: &mut SeriesWriter<'_>, job: &Value) {
    let status = &job["status"];
    out.series("info", &[], 1);
    out.owners(job);
    out.value_if_set("spec_completions", &job["spec"]["completions"]);
    out.value_if_set("spec_parallelism", &job["spec"]["parallelism"]);
    out.values_or_zero(
        status,
        &[
            ("status_active", "active"),
            ("status_succeeded", "succeeded"),
            ("status_failed", "failed"),
        ],
    );
    out.value_if_set("status_start_time", &status["startTime"]);
    out.value_if_set("status_completion_time", &status["completionTime"]);
    out.condition("complete", status, "Complete");
    out.condition("failed", status, "Failed");
}

pub(crate) fn cron_job(out: &mut SeriesWriter<'_>, job: &Value) {
    let (spec, status) = (&job["spec"], &job["status"]);
    out.info(
        "info",
        spec,
        &[
            ("schedule", "/schedule"),
            ("concurrency_policy", "/concurrencyPolicy"),
        ],
    );
    out.values_or_zero(spec, &[("spec_suspend", "suspend")]);
    out.series("status_active", &[], items(&status["active"]).len() as f64);
    out.value_if_set("status_last_schedule_time", &status["lastScheduleTime"]);
    out.value_if_set("status_last_successful_time", &status["lastSuccessfulTime"]);
}

pub(crate) fn autoscaler(out: &mut SeriesWriter<'_>, autoscaler: &Value) {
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
    out.values_or_zero(
        spec,
        &[
            ("spec_min_replicas", "minReplicas"),
            ("spec_max_replicas", "maxReplicas"),
        ],
    );
    out.values_or_zero(
        status,
        &[
            ("status_current_replicas", "currentReplicas"),
            ("status_desired_replicas", "desiredReplicas"),
        ],
    );
    out.conditions(status);
}
