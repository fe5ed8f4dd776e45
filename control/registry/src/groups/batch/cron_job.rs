//! Defaults and validation of CronJobs.
//!
//! Follows `pkg/registry/batch/cronjob/strategy.go`, `pkg/apis/batch/v1/defaults.go` and `pkg/apis/batch/validation`.

use caravel_api::FieldErrors;
use caravel_api::cron::{self, Schedule};
use k8s_openapi::api::batch::v1::{CronJob, JobSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::json;

use super::job_spec;
use crate::groups::core::pod;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty, non_empty};

/// The maximum length of a CronJob's name. A Job's name may have 63 characters, and the controller
/// forms that name by appending 11 characters for the scheduled time.
const NAME_MAX: usize = 52;

fn job_of(cron: &CronJob) -> Option<&JobSpec> {
    cron.spec.job_template.spec.as_ref()
}

impl Strategy for CronJob {
    const TRACKS_GENERATION: bool = true;

    /// Returns the resource quantities in the pod template.
    fn quantities(&self) -> Vec<&Quantity> {
        let pod = job_of(self).and_then(|job| job.template.spec.as_ref());
        pod.map(pod::normalise::quantities).unwrap_or_default()
    }

    fn normalise(&mut self) {
        let template = &mut self.spec.job_template;
        template.metadata.get_or_insert_default();
        job_spec::normalise(template.spec.get_or_insert_default());
    }

    fn apply_defaults(&mut self) {
        let spec = &mut self.spec;
        default_if_empty(&mut spec.concurrency_policy, "Allow");
        spec.suspend.get_or_insert(false);
        spec.successful_jobs_history_limit.get_or_insert(3);
        spec.failed_jobs_history_limit.get_or_insert(1);
        job_spec::apply_defaults(spec.job_template.spec.get_or_insert_default());
    }

    standard_methods!(
        prepare_create,
        prepare_update,
        prepare_status,
        increments_generation
    );

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_spec(&mut errors, self, None);
        let name = non_empty(&self.metadata.name).unwrap_or_default();
        if name.len() > NAME_MAX {
            errors.invalid(
                &FieldPath::Root.child("metadata").child("name"),
                name,
                format!("must be no more than {NAME_MAX} characters"),
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        validate_spec(&mut errors, self, Some(old));
        errors.into_errors()
    }

    fn warnings(&self, old: Option<&Self>) -> Vec<String> {
        let at = FieldPath::Root.child("spec");
        let at = at.child("jobTemplate");
        let job_warnings = || {
            let job = job_of(self);
            job.map(|job| job_spec::warnings(job, &at.child("spec")))
                .unwrap_or_default()
        };
        match old {
            None => job_spec::name_warning(non_empty(&self.metadata.name).unwrap_or_default())
                .into_iter()
                .chain(job_warnings())
                .collect(),
            Some(old) if old.metadata.generation != self.metadata.generation => job_warnings(),
            Some(_) => Vec::new(),
        }
    }
}

fn validate_spec(errors: &mut ErrorList, cron: &CronJob, old: Option<&CronJob>) {
    let (spec, at) = (&cron.spec, FieldPath::Root.child("spec"));
    schedule(errors, &spec.schedule, &at.child("schedule"));
    errors.not_negative(
        &at.child("startingDeadlineSeconds"),
        spec.starting_deadline_seconds.unwrap_or(0),
    );
    if let Some(zone) = &spec.time_zone
        && old.is_none_or(|old| old.spec.time_zone != spec.time_zone)
    {
        time_zone(errors, zone, &at.child("timeZone"));
    }
    errors.one_of(
        &at.child("concurrencyPolicy"),
        spec.concurrency_policy.as_deref(),
        &["Allow", "Forbid", "Replace"],
    );
    if let Some(job) = job_of(cron) {
        let at = at.child("jobTemplate");
        let at = at.child("spec");
        job_spec::validate(errors, job, &at);
        if let Some(selector) = &job.selector {
            errors.invalid(
                &at.child("selector"),
                json!(selector),
                "`selector` will be auto-generated",
            );
        }
        if job.manual_selector == Some(true) {
            errors.not_supported(&at.child("manualSelector"), true, &["nil", "false"]);
        }
    }
    for (name, limit) in [
        (
            "successfulJobsHistoryLimit",
            spec.successful_jobs_history_limit,
        ),
        ("failedJobsHistoryLimit", spec.failed_jobs_history_limit),
    ] {
        errors.not_negative(&at.child(name), i64::from(limit.unwrap_or(0)));
    }
}

fn schedule(errors: &mut ErrorList, schedule: &str, at: &FieldPath) {
    if schedule.is_empty() {
        errors.required(at, "");
    } else if schedule.contains("TZ") {
        let why = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        errors.invalid(at, schedule, why);
    } else if let Err(why) = Schedule::parse(schedule) {
        errors.invalid(at, schedule, why.to_string());
    }
}

fn time_zone(errors: &mut ErrorList, zone: &str, at: &FieldPath) {
    if zone.is_empty() {
        errors.invalid(at, zone, "timeZone must be nil or non-empty string");
    } else if zone.eq_ignore_ascii_case("Local") {
        let why =
            "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
        errors.invalid(at, zone, why);
    } else if cron::zone(zone).is_none() {
        errors.invalid(at, zone, format!("unknown time zone {zone}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::{Value, json};

    /// The message of an empty list of errors.
    const NO_ERRORS: &str = "[]";
    const CRON_JOBS: Typed<CronJob> = Typed::NEW;

    fn cron_job(spec: Value) -> Box<dyn Object> {
        let mut value = json!({
            "metadata": {"name": "c", "namespace": "n"},
            "spec": {"schedule": "*/1 * * * *", "jobTemplate": {"spec": {"template": {"spec": {"restartPolicy": "OnFailure", "containers": [{"name": "c", "image": "x:1"}]}}}}}
        });
        let members = value["spec"].as_object_mut().unwrap();
        members.extend(spec.as_object().unwrap().clone());
        let mut object = CRON_JOBS.from_value(value).unwrap();
        CRON_JOBS.apply_defaults(&mut *object);
        CRON_JOBS.prepare_create(&mut *object);
        object
    }

    #[test]
    fn a_new_cron_job_is_validated_and_gets_defaults() {
        for (spec, want) in [
            (json!({"timeZone": "Europe/Berlin"}), NO_ERRORS),
            (json!({"schedule": "@every 1h30m"}), NO_ERRORS),
            (json!({"schedule": ""}), "spec.schedule: Required value"),
            (
                json!({"schedule": "61 * * * *"}),
                "spec.schedule: Invalid value: \"61 * * * *\": end of range (61) above maximum (59): 61",
            ),
            (
                json!({"schedule": "TZ=UTC 0 * * * *"}),
                "cannot use TZ or CRON_TZ in schedule, use timeZone field instead",
            ),
            (
                json!({"timeZone": "Mars/Olympus"}),
                "spec.timeZone: Invalid value: \"Mars/Olympus\": unknown time zone Mars/Olympus",
            ),
            (
                json!({"timeZone": "local"}),
                "must be an explicit time zone",
            ),
            (
                json!({"concurrencyPolicy": "Never"}),
                "spec.concurrencyPolicy: Unsupported value: \"Never\": supported values: \"Allow\", \"Forbid\", \"Replace\"",
            ),
            (
                json!({"jobTemplate": {"spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}}}}}),
                "spec.jobTemplate.spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"b\"}}: `selector` will be auto-generated",
            ),
        ] {
            let message = CRON_JOBS.validate(&*cron_job(spec.clone())).message();
            assert!(message.contains(want), "{spec}: {message}");
            if want == NO_ERRORS {
                assert_eq!(message, NO_ERRORS, "{spec}");
            }
        }
        let value = cron_job(json!({})).to_value();
        let spec = &value["spec"];
        assert_eq!(
            json!([
                spec["concurrencyPolicy"],
                spec["suspend"],
                spec["successfulJobsHistoryLimit"],
                spec["failedJobsHistoryLimit"]
            ]),
            json!(["Allow", false, 3, 1])
        );
        assert_eq!(spec["jobTemplate"]["spec"].get("completions"), None);
    }
}
