//! Defaults and validation of Jobs.
//!
//! Unless `manualSelector` is true, a new Job's selector and labels are generated in three steps:
//!
//! 1. `generate_selector` labels the template with the Job's name and UID, and selects by the UID.
//! 2. `default_labels` copies the template's labels to the Job, if the Job has none.
//! 3. `validate_generated_selector` refuses conflicting values that the user has set.
//!
//! Follows `pkg/registry/batch/job/strategy.go`, `pkg/apis/batch/v1/defaults.go` and
//! `pkg/apis/batch/validation`.

use caravel_api::{FieldErrors, ObjectMetaExt, Selector};
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use k8s_openapi::api::core::v1::{Affinity, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::json;

use super::{job_spec, job_status};
use crate::groups::core::pod;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::{validation::labels, validation::names};

const JOB_NAME: &str = "batch.kubernetes.io/job-name";
const CONTROLLER_UID: &str = "batch.kubernetes.io/controller-uid";
/// The legacy, unprefixed names of the same labels.
const OLD_JOB_NAME: &str = "job-name";
const OLD_CONTROLLER_UID: &str = "controller-uid";

pub(crate) const GENERATED_LABELS: [&str; 4] =
    [JOB_NAME, CONTROLLER_UID, OLD_JOB_NAME, OLD_CONTROLLER_UID];

fn spec_of(job: &Job) -> &JobSpec {
    static NONE: std::sync::LazyLock<JobSpec> = std::sync::LazyLock::new(JobSpec::default);
    job.spec.as_ref().unwrap_or(&NONE)
}

impl Strategy for Job {
    const TRACKS_GENERATION: bool = true;
    const SELECTABLE_FIELDS: &'static [&'static str] = &["status.successful"];
    const ORPHANS_BY_DEFAULT: bool = true;
    const DELETION_WARNING: &'static str = "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this warning";

    fn quantities(&self) -> Vec<&Quantity> {
        let pod = spec_of(self).template.spec.as_ref();
        pod.map(pod::normalise::quantities).unwrap_or_default()
    }

    fn normalise(&mut self) {
        job_spec::normalise(self.spec.get_or_insert_default());
        if let Some(status) = &mut self.status {
            job_status::normalise(status);
        }
    }

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        if spec.parallelism.is_none() && spec.completions.is_none() {
            spec.completions = Some(1);
        }
        spec.parallelism.get_or_insert(1);
        let limit = if spec.backoff_limit_per_index.is_some() {
            i32::MAX
        } else {
            6
        };
        spec.backoff_limit.get_or_insert(limit);
        spec.completion_mode
            .get_or_insert_with(|| "NonIndexed".to_owned());
        spec.suspend.get_or_insert(false);
        let replacement_policy = if spec.pod_failure_policy.is_some() {
            "Failed"
        } else {
            "TerminatingOrFailed"
        };
        spec.pod_replacement_policy
            .get_or_insert_with(|| replacement_policy.to_owned());
        spec.manual_selector.get_or_insert(false);
        job_spec::apply_defaults(spec);
        default_labels(&mut self.metadata, spec);
    }

    fn prepare_create(&mut self) {
        self.status = Some(JobStatus::default());
        let spec = self.spec.get_or_insert_default();
        if spec.manual_selector != Some(true) {
            generate_selector(&self.metadata, spec);
            default_labels(&mut self.metadata, spec);
        }
    }

    standard_methods!(prepare_update, increments_generation);

    fn prepare_status(&mut self, old: &Self) {
        if self.spec != old.spec {
            // A Job without labels gets those of its template. Upstream applies that default before
            // it restores the spec, so the labels come from the template in the request.
            if self.metadata.labels.is_none() {
                self.metadata.labels = labels_of(&spec_of(self).template).cloned();
            }
            self.spec.clone_from(&old.spec);
            default_labels(&mut self.metadata, spec_of(old));
        }
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_generated_selector(&mut errors, self);
        validate_job(&mut errors, self);
        if spec_of(self).selector.as_ref().is_some_and(|selector| {
            Selector::from_label_selector(Some(selector)).is_ok_and(|parsed| parsed.is_empty())
        }) {
            let at = FieldPath::Root.child("spec");
            errors.invalid(
                &at.child("selector"),
                json!({}),
                "empty selector is invalid for job",
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_job(&mut errors, self);
        validate_changes(&mut errors, self, old);
        errors.into_errors()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        job_status::validate(&mut errors, self, old);
        errors.into_errors()
    }

    fn warnings(&self, old: Option<&Self>) -> Vec<String> {
        let at = FieldPath::Root.child("spec");
        let spec_warnings = job_spec::warnings(spec_of(self), &at);
        match old {
            None => job_spec::name_warning(non_empty(&self.metadata.name).unwrap_or_default())
                .into_iter()
                .chain(spec_warnings)
                .collect(),
            Some(old) if old.metadata.generation != self.metadata.generation => spec_warnings,
            Some(_) => Vec::new(),
        }
    }

    fn field(&self, path: &str) -> Option<String> {
        let succeeded = self.status.as_ref().and_then(|status| status.succeeded);
        (path == "status.successful").then(|| succeeded.unwrap_or(0).to_string())
    }
}

fn labels_of(template: &PodTemplateSpec) -> Option<&std::collections::BTreeMap<String, String>> {
    template.metadata.as_ref()?.labels.as_ref()
}

/// Copies the template's labels to a Job that has none. If the selector is generated, the copy
/// waits until `generate_selector` has added the name and UID labels to the template, so that the
/// Job gets those labels too.
fn default_labels(metadata: &mut ObjectMeta, spec: &JobSpec) {
    let template_labels = labels_of(&spec.template);
    let has_final_labels = spec.manual_selector == Some(true)
        || template_labels.is_some_and(|labels| labels.contains_key(JOB_NAME));
    let own = metadata.labels.as_ref();
    if has_final_labels && own.is_none_or(|own| own.is_empty()) {
        metadata.labels = template_labels.cloned();
    }
}

/// Adds labels with the Job's name and UID to the template, and selects by the UID. Values that the
/// user set are kept, and validated later.
fn generate_selector(metadata: &ObjectMeta, spec: &mut JobSpec) {
    let name = metadata.name().to_owned();
    let uid = metadata.uid().to_owned();
    let template = spec.template.metadata.get_or_insert_default();
    let labels = template.labels.get_or_insert_default();
    for (key, value) in [
        (OLD_JOB_NAME, &name),
        (JOB_NAME, &name),
        (OLD_CONTROLLER_UID, &uid),
        (CONTROLLER_UID, &uid),
    ] {
        labels
            .entry(key.to_owned())
            .or_insert_with(|| value.clone());
    }
    let selector = spec.selector.get_or_insert_default();
    let selected = selector.match_labels.get_or_insert_default();
    selected.entry(CONTROLLER_UID.to_owned()).or_insert(uid);
}

fn validate_generated_selector(errors: &mut ErrorList, job: &Job) {
    let spec = spec_of(job);
    let Some(selector) = spec
        .selector
        .as_ref()
        .filter(|_| spec.manual_selector != Some(true))
    else {
        return;
    };
    let name = non_empty(&job.metadata.name).unwrap_or_default();
    let uid = non_empty(&job.metadata.uid).unwrap_or_default();
    let spec_at = FieldPath::Root.child("spec");
    let at = spec_at.child("template");
    let at = at.child("metadata");
    let at = at.child("labels");
    let template_labels = labels_of(&spec.template);
    let mut expected = std::collections::BTreeMap::new();
    for (key, value) in [
        (OLD_CONTROLLER_UID, uid),
        (OLD_JOB_NAME, name),
        (CONTROLLER_UID, uid),
        (JOB_NAME, name),
    ] {
        match template_labels.and_then(|labels| labels.get(key)) {
            None => errors.required(&at.key(key), format!("must be '{value}'")),
            Some(actual) if actual != value => errors.invalid(
                &at.key(key),
                json!(template_labels),
                format!("must be '{value}'"),
            ),
            Some(_) => {}
        }
        expected.insert(key.to_owned(), value.to_owned());
    }
    if !labels::selects(selector, Some(&expected)) {
        errors.invalid(
            &spec_at.child("selector"),
            json!(selector),
            "`selector` not auto-generated",
        );
    }
}

/// Runs the checks that apply to both create and update.
fn validate_job(errors: &mut ErrorList, job: &Job) {
    let spec = spec_of(job);
    let at = FieldPath::Root.child("spec");
    job_spec::validate(errors, spec, &at);
    let selector_at = at.child("selector");
    match &spec.selector {
        None => errors.required(&selector_at, ""),
        Some(selector) => {
            labels::validate_selector(errors, selector, &selector_at);
            let template_labels = labels_of(&spec.template);
            if !labels::selects(selector, template_labels) {
                errors.invalid(
                    &at.child("template").child("metadata").child("labels"),
                    json!(template_labels),
                    "`selector` does not match template `labels`",
                );
            }
        }
    }
    let name = non_empty(&job.metadata.name).unwrap_or_default();
    if let Some(completions) = spec.completions.filter(|count| *count > 0)
        && job_spec::is_indexed(spec)
    {
        // Each pod of an Indexed Job has the hostname `NAME-INDEX`. The last index is the longest.
        let host = format!("{name}-{}", completions - 1);
        if !names::dns_label(&host).is_empty() {
            errors.invalid(
                &FieldPath::Root.child("metadata").child("name"),
                name,
                format!("will not able to create pod with invalid DNS label: {host}"),
            );
        }
    }
}

/// Checks that an update changes no immutable field.
fn validate_changes(errors: &mut ErrorList, job: &Job, old: &Job) {
    let (new, before) = (spec_of(job), spec_of(old));
    let at = FieldPath::Root.child("spec");
    let completions_at = at.child("completions");
    // Only an Indexed Job may change `completions`, and only to the value of `parallelism`.
    if !job_spec::is_indexed(new) {
        errors.immutable(&completions_at, &new.completions, &before.completions);
    } else if new.completions != before.completions
        && new.completions.is_some()
        && new.completions != new.parallelism
    {
        errors.invalid(
            &completions_at,
            json!(new.completions),
            "can only be modified in tandem with spec.parallelism",
        );
    }
    errors.immutable(&at.child("selector"), &new.selector, &before.selector);
    validate_template_changes(errors, &new.template, old, &at.child("template"));
    errors.immutable(
        &at.child("completionMode"),
        &new.completion_mode,
        &before.completion_mode,
    );
    errors.immutable(
        &at.child("podFailurePolicy"),
        &new.pod_failure_policy,
        &before.pod_failure_policy,
    );
    errors.immutable(
        &at.child("backoffLimitPerIndex"),
        &new.backoff_limit_per_index,
        &before.backoff_limit_per_index,
    );
    errors.immutable(&at.child("managedBy"), &new.managed_by, &before.managed_by);
    errors.immutable(
        &at.child("successPolicy"),
        &new.success_policy,
        &before.success_policy,
    );
}

/// The template is immutable, except while the Job is suspended and either has never started or has
/// no active pods. A job queueing controller, such as Kueue, may then change the scheduling
/// constraints and the resources.
fn validate_template_changes(
    errors: &mut ErrorList,
    new_template: &PodTemplateSpec,
    old_job: &Job,
    at: &FieldPath,
) {
    let status = old_job.status.clone().unwrap_or_default();
    let has_suspended_condition = job_status::is_true(&status, "Suspended");
    let idle =
        status.start_time.is_none() || (status.active.unwrap_or(0) == 0 && has_suspended_condition);
    let old_spec = spec_of(old_job);
    let may_change = old_spec.suspend == Some(true) && idle;
    if !may_change {
        return errors.immutable(at, new_template, &old_spec.template);
    }
    let (Some(new), Some(mut before)) = (&new_template.spec, old_spec.template.spec.clone()) else {
        return;
    };
    // Copy the fields that may change into `before`, so that any remaining difference is an error.
    // Of the affinity, only `nodeAffinity` may change.
    let node_affinity = new
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.clone());
    if before.affinity.is_some() || new.affinity.is_some() {
        before.affinity.get_or_insert_default().node_affinity = node_affinity;
    }
    // If the update removes an affinity that had only `nodeAffinity`, drop the empty rest too.
    if new.affinity.is_none() && before.affinity == Some(Affinity::default()) {
        before.affinity = None;
    }
    before.node_selector.clone_from(&new.node_selector);
    before.tolerations.clone_from(&new.tolerations);
    before.scheduling_gates.clone_from(&new.scheduling_gates);
    let old_init = before.init_containers.iter_mut().flatten();
    let init_pairs = old_init.zip(new.init_containers.iter().flatten());
    let main_pairs = before.containers.iter_mut().zip(&new.containers);
    for (old_container, new_container) in main_pairs.chain(init_pairs) {
        if old_container.name == new_container.name {
            old_container.resources.clone_from(&new_container.resources);
        }
    }
    errors.immutable(&at.child("spec"), new, &before);
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::{Value, json};

    const JOBS: Typed<Job> = Typed::NEW;

    fn job(spec: Value) -> Box<dyn Object> {
        let mut value = json!({
            "metadata": {"name": "j", "namespace": "n", "uid": "u"},
            "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}}}
        });
        let members = value["spec"].as_object_mut().unwrap();
        members.extend(spec.as_object().unwrap().clone());
        let mut object = JOBS.from_value(value).unwrap();
        JOBS.apply_defaults(&mut *object);
        JOBS.prepare_create(&mut *object);
        JOBS.apply_defaults(&mut *object);
        object
    }

    #[test]
    fn defaults() {
        let value = job(json!({})).to_value();
        let labels = json!({"batch.kubernetes.io/controller-uid": "u", "batch.kubernetes.io/job-name": "j", "controller-uid": "u", "job-name": "j"});
        for (pointer, want) in [
            ("/spec/completions", json!(1)),
            ("/spec/parallelism", json!(1)),
            ("/spec/backoffLimit", json!(6)),
            ("/spec/completionMode", json!("NonIndexed")),
            ("/spec/suspend", json!(false)),
            ("/spec/podReplacementPolicy", json!("TerminatingOrFailed")),
            (
                "/spec/selector",
                json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u"}}),
            ),
            ("/spec/template/metadata/labels", labels.clone()),
            ("/metadata/labels", labels),
        ] {
            assert_eq!(value.pointer(pointer), Some(&want), "{pointer}");
        }
        let work_queue_job = job(json!({"parallelism": 3})).to_value();
        assert_eq!(work_queue_job["spec"].get("completions"), None);
    }

    #[test]
    fn new_jobs() {
        let template = |policy: &str| json!({"spec": {"restartPolicy": policy, "containers": [{"name": "c", "image": "x:1"}]}});
        let rule = |rule: Value| json!({"podFailurePolicy": {"rules": [rule]}});
        for (spec, want) in [
            (json!({}), "[]"),
            (
                json!({"completionMode": "Indexed", "completions": 3, "backoffLimitPerIndex": 1, "maxFailedIndexes": 2, "successPolicy": {"rules": [{"succeededIndexes": "0,2", "succeededCount": 1}]}}),
                "[]",
            ),
            (
                json!({"template": template("Always")}),
                "spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\"",
            ),
            (
                json!({"completions": -1}),
                "spec.completions: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                json!({"completionMode": "Indexed", "parallelism": 2}),
                "spec.completions: Required value: when completion mode is Indexed",
            ),
            (
                json!({"backoffLimitPerIndex": 1}),
                "spec.backoffLimitPerIndex: Invalid value: 1: requires indexed completion mode",
            ),
            (
                json!({"selector": {"matchLabels": {"a": "b"}}}),
                "`selector` not auto-generated",
            ),
            (
                json!({"manualSelector": true}),
                "spec.selector: Required value",
            ),
            (json!({"managedBy": "me"}), "must be a domain-prefixed path"),
            (
                json!({"podReplacementPolicy": "Never"}),
                "Unsupported value: \"Never\": supported values: \"Failed\", \"TerminatingOrFailed\"",
            ),
            (
                rule(
                    json!({"action": "FailJob", "onExitCodes": {"operator": "In", "values": [3, 0]}}),
                ),
                "[spec.podFailurePolicy.rules[0].onExitCodes.values[1]: Invalid value: 0: must not be 0 for the In operator, spec.podFailurePolicy.rules[0].onExitCodes.values: Invalid value: [3,0]: must be ordered]",
            ),
            (
                rule(json!({"action": "Ignore"})),
                "spec.podFailurePolicy.rules[0]: Invalid value: specifying one of OnExitCodes and OnPodConditions is required",
            ),
            (
                json!({"completionMode": "Indexed", "completions": 2, "successPolicy": {"rules": [{"succeededIndexes": "2"}]}}),
                "error parsing succeededIndexes: too large index: \"2\"",
            ),
        ] {
            let message = JOBS.validate(&*job(spec.clone())).message();
            assert!(message.contains(want), "{spec}: {message}");
            assert!(want != "[]" || message == "[]", "{spec}: {message}");
        }
    }

    #[test]
    fn changed_jobs() {
        let message = |old: Value, new: Value| {
            let (old, mut new) = (job(old), job(new));
            JOBS.prepare_update(&mut *new, &*old);
            JOBS.validate_update(&*new, &*old).message()
        };
        let template = |spec: Value| {
            let mut pod =
                json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]});
            pod.as_object_mut()
                .unwrap()
                .extend(spec.as_object().unwrap().clone());
            json!({"template": {"spec": pod}, "suspend": true})
        };
        let suspended = || json!({"suspend": true});
        let indexed = |completions: i32, parallelism: i32| json!({"completionMode": "Indexed", "completions": completions, "parallelism": parallelism});
        for (old, new, want) in [
            (
                json!({}),
                json!({"completions": 1, "parallelism": 3, "suspend": true, "backoffLimit": 1}),
                "[]",
            ),
            (
                json!({}),
                json!({"completions": 2}),
                "spec.completions: Invalid value: 2: field is immutable",
            ),
            (indexed(2, 2), indexed(4, 4), "[]"),
            (
                indexed(2, 2),
                indexed(4, 2),
                "can only be modified in tandem with spec.parallelism",
            ),
            (
                json!({}),
                template(json!({"nodeSelector": {"a": "b"}})),
                "field is immutable",
            ),
            (
                suspended(),
                template(json!({"nodeSelector": {"a": "b"}, "affinity": {"nodeAffinity": {}}})),
                "[]",
            ),
            (
                suspended(),
                template(json!({"hostNetwork": true})),
                "spec.template.spec: Invalid value",
            ),
        ] {
            let got = message(old, new.clone());
            assert!(got.contains(want), "{new}: {got}");
            assert!(want != "[]" || got == "[]", "{new}: {got}");
        }
    }

    #[test]
    fn statuses() {
        let with = |status: Value| {
            let mut value = job(json!({})).to_value();
            value["status"] = status;
            JOBS.from_value(value).unwrap()
        };
        let is = |kind: &str| json!({"type": kind, "status": "True"});
        let (start, end) = ("2026-01-01T00:00:00Z", "2026-01-01T00:00:09Z");
        let done = json!({"startTime": start, "completionTime": end, "succeeded": 1, "conditions": [is("SuccessCriteriaMet"), is("Complete")]});
        for (old, new, want) in [
            (json!({}), done.clone(), "[]"),
            (
                json!({}),
                json!({"startTime": start, "conditions": [is("Failed")]}),
                "cannot set Failed=True condition without the FailureTarget=true condition",
            ),
            (
                done.clone(),
                json!({"startTime": start, "succeeded": 1}),
                "cannot disable the terminal Complete=True condition",
            ),
            (
                json!({"succeeded": 2}),
                json!({"succeeded": 1}),
                "status.succeeded: Invalid value: 1: cannot decrease the succeeded counter",
            ),
            (
                json!({"startTime": start}),
                json!({"startTime": end}),
                "field is immutable for unsuspended job once set",
            ),
            (
                json!({}),
                json!({"startTime": start, "active": 1, "conditions": [is("FailureTarget"), is("Failed")]}),
                "active>0 is invalid for finished job",
            ),
            (
                json!({}),
                json!({"ready": 1}),
                "cannot set more ready pods than active",
            ),
            (
                json!({}),
                json!({"uncountedTerminatedPods": {"failed": ["a"], "succeeded": ["a"]}}),
                "status.uncountedTerminatedPods.failed[0]: Duplicate value: \"a\"",
            ),
        ] {
            let message = JOBS
                .validate_status(&*with(new.clone()), &*with(old))
                .message();
            assert!(message.contains(want), "{new}: {message}");
            assert!(want != "[]" || message == "[]", "{new}: {message}");
        }
    }
}
