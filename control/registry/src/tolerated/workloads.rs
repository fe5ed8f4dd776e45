//! Finds the errors in workloads and their statuses that Kubernetes rejects, but that Caravel
//! tolerates with a warning. Follows `pkg/apis/apps/validation`.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job, JobSpec};
use k8s_openapi::api::core::v1::{PodTemplate, PodTemplateSpec, ReplicationController};

use super::{SPEC, STATUS, for_each_item, forbid_empty, not_negative, pod_spec};
use crate::groups::apps::daemon_set::TEMPLATE_GENERATION;
use crate::groups::batch::job::GENERATED_LABELS;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};

const TEMPLATE: FieldPath = FieldPath::Member(&SPEC, "template");
const COLLISIONS: FieldPath = FieldPath::Member(&STATUS, "collisionCount");
const OBSERVED: FieldPath = FieldPath::Member(&STATUS, "observedGeneration");
const TERMINATING: FieldPath = FieldPath::Member(&STATUS, "terminatingReplicas");

fn check_template(errors: &mut ErrorList, template: Option<&PodTemplateSpec>, at: &FieldPath) {
    if let Some(spec) = template.and_then(|template| template.spec.as_ref()) {
        pod_spec::check(errors, spec, &at.child("spec"));
        crate::groups::core::pod::references::validate(errors, spec, &at.child("spec"));
    }
}

pub(super) fn pod_template(errors: &mut ErrorList, new: &PodTemplate, _: Option<&PodTemplate>) {
    check_template(
        errors,
        new.template.as_ref(),
        &FieldPath::Root.child("template"),
    );
}

pub(super) fn job(errors: &mut ErrorList, new: &Job, old: Option<&Job>) {
    let Some(spec) = &new.spec else { return };
    check_template(errors, Some(&spec.template), &TEMPLATE);
    // The remaining checks apply only to an update of a Job whose selector is generated.
    let old = old.and_then(|old| old.spec.as_ref());
    let Some(old) = old.filter(|_| spec.manual_selector != Some(true)) else {
        return;
    };
    fn label<'a>(spec: &'a JobSpec, key: &str) -> Option<&'a String> {
        spec.template.metadata.as_ref()?.labels.as_ref()?.get(key)
    }
    if old.manual_selector == Some(true)
        && GENERATED_LABELS.iter().any(|key| label(old, key).is_none())
    {
        errors.forbidden(
            &SPEC.child("manualSelector"),
            "the selector was not generated",
        );
    }
    for key in GENERATED_LABELS {
        if label(spec, key) != label(old, key) {
            let at = TEMPLATE.child("metadata.labels");
            errors.forbidden(&at.key(key), "a generated label may not be changed");
        }
    }
}

pub(super) fn cron_job(errors: &mut ErrorList, new: &CronJob, _: Option<&CronJob>) {
    let job = new.spec.job_template.spec.as_ref();
    let at = SPEC.child("jobTemplate.spec.template");
    check_template(errors, job.map(|job| &job.template), &at);
}

pub(super) fn deployment(errors: &mut ErrorList, new: &Deployment, _: Option<&Deployment>) {
    check_template(errors, Some(&new.spec.template), &TEMPLATE);
}

pub(super) fn replica_set(errors: &mut ErrorList, new: &ReplicaSet, _: Option<&ReplicaSet>) {
    check_template(errors, new.spec.template.as_ref(), &TEMPLATE);
}

pub(super) fn replication_controller(
    errors: &mut ErrorList,
    new: &ReplicationController,
    _: Option<&ReplicationController>,
) {
    check_template(
        errors,
        new.spec.as_ref().and_then(|spec| spec.template.as_ref()),
        &TEMPLATE,
    );
}

pub(super) fn daemon_set(errors: &mut ErrorList, new: &DaemonSet, _: Option<&DaemonSet>) {
    check_template(errors, Some(&new.spec.template), &TEMPLATE);
    let generation = caravel_api::storage::annotation(&new.metadata, TEMPLATE_GENERATION);
    if generation.is_some_and(|text| text.parse::<i64>().is_err()) {
        let at = FieldPath::Root.child("metadata.annotations");
        errors.forbidden(&at.key(TEMPLATE_GENERATION), "ignored when not a number");
    }
}

pub(super) fn stateful_set(errors: &mut ErrorList, new: &StatefulSet, old: Option<&StatefulSet>) {
    check_template(errors, Some(&new.spec.template), &TEMPLATE);
    let at = SPEC.child("volumeClaimTemplates");
    for_each_item(&at, &new.spec.volume_claim_templates, |claim, at| {
        if old.is_none() && non_empty(&claim.metadata.name).is_none() {
            errors.required(&at.child("metadata.name"), "");
        }
        if let Some(spec) = &claim.spec {
            forbid_empty(errors, &at.child("spec.volumeMode"), &spec.volume_mode);
        }
    });
}

pub(super) fn deployment_status(errors: &mut ErrorList, new: &Deployment, _: Option<&Deployment>) {
    if let Some(status) = &new.status {
        not_negative(errors, &COLLISIONS, status.collision_count);
        not_negative(errors, &TERMINATING, status.terminating_replicas);
    }
}

pub(super) fn replica_set_status(errors: &mut ErrorList, new: &ReplicaSet, _: Option<&ReplicaSet>) {
    if let Some(status) = &new.status {
        not_negative(errors, &OBSERVED, status.observed_generation);
        not_negative(errors, &TERMINATING, status.terminating_replicas);
    }
}

pub(super) fn replication_controller_status(
    errors: &mut ErrorList,
    new: &ReplicationController,
    _: Option<&ReplicationController>,
) {
    let Some(status) = &new.status else { return };
    not_negative(errors, &OBSERVED, status.observed_generation);
    if status.available_replicas > status.ready_replicas {
        let why = "cannot be greater than readyReplicas";
        errors.invalid(
            &STATUS.child("availableReplicas"),
            status.available_replicas,
            why,
        );
    }
}

pub(super) fn daemon_set_status(errors: &mut ErrorList, new: &DaemonSet, _: Option<&DaemonSet>) {
    if let Some(status) = &new.status {
        not_negative(errors, &COLLISIONS, status.collision_count);
    }
}

pub(super) fn stateful_set_status(
    errors: &mut ErrorList,
    new: &StatefulSet,
    _: Option<&StatefulSet>,
) {
    if let Some(status) = &new.status {
        not_negative(errors, &COLLISIONS, status.collision_count);
    }
}
