//! Finds Jobs that have failed, keep retrying or get no pods. A CronJob with a failed Job is
//! reported until a later Job succeeds.
//!
//! A [`Scan`] is one run of the health checks. It reads the cluster's objects, and collects the
//! *findings* about them.

use crate::checks::pods::Pods;
use crate::checks::workloads::stuck;
use crate::object::{Conditions, Object};
use crate::report::{Finding, Reference, Severity, count, truncated};
use crate::scan::{CONTROLLER_GRACE_SECONDS, MAX_CAUSE_BYTES, Scan};
use jiff::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

/// The longest delay before a failed pod is replaced, in seconds.
const MAX_BACKOFF_SECONDS: i64 = 600;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    suspend: bool,
    parallelism: Option<i32>,
    ttl_seconds_after_finished: Option<i32>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    active: i32,
    failed: i32,
    conditions: Conditions,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CronSpec {
    suspend: bool,
    failed_jobs_history_limit: Option<i32>,
    job_template: JobTemplate,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct JobTemplate {
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct CronStatus {
    active: Vec<IgnoredAny>,
    last_schedule_time: Option<Timestamp>,
    last_successful_time: Option<Timestamp>,
}

type CronJob = Object<CronSpec, CronStatus>;

pub(crate) fn check<'a>(scan: &Scan<'a>, pods: &Pods<'a>) {
    let cron_jobs = BTreeMap::from_iter(
        scan.objects::<CronJob>("cronjobs.batch")
            .map(|(entry, cron_job)| (scan.reference(entry), cron_job)),
    );
    let mut entries = Vec::from_iter(scan.list("jobs.batch"));
    entries.sort_by_key(|entry| entry.meta.created);
    // For each CronJob or standalone Job: the number of consecutive failed Jobs, and the finding
    // about the latest one.
    let mut failures = BTreeMap::<Reference, (usize, Finding)>::new();
    let mut retrying = Vec::new();
    for entry in entries {
        let Some(Object {
            metadata,
            spec,
            status,
        }) = scan.parse::<Object<Spec, Status>>(entry)
        else {
            continue;
        };
        let job = scan.reference(entry);
        // The owner is the Job's CronJob, or else the Job itself.
        let owner = scan.workload_of(entry);
        if status.conditions.if_true("Complete").is_some() {
            failures.remove(&owner);
        } else if let Some(failed) = status.conditions.if_true("Failed") {
            // Ignore this failure if the CronJob has succeeded since. The time comes from the
            // CronJob's status, because a history limit may have removed the successful Job.
            let cron_job = cron_jobs.get(&owner);
            let succeeded = cron_job.and_then(|cron_job| cron_job.status.last_successful_time);
            if succeeded <= failed.last_transition_time.or(entry.meta.created) {
                let earlier = failures.get(&owner).map_or(0, |(number, _)| *number);
                let cause = truncated(failed.message.trim_end_matches('.'), MAX_CAUSE_BYTES) + ".";
                failures.insert(
                    owner,
                    (earlier + 1, Finding::problem(&job, &failed.reason, cause)),
                );
            }
        } else if !spec.suspend && spec.parallelism != Some(0) {
            let allowed_seconds = if status.failed > 0 {
                CONTROLLER_GRACE_SECONDS + MAX_BACKOFF_SECONDS
            } else {
                CONTROLLER_GRACE_SECONDS
            };
            let unchanged_seconds = scan.age(metadata.changed());
            let default_reason = ("NoPods", "It has not finished, and has no active pod.");
            // Report a Job that has no active pod, and none that is starting or stopping, once it
            // has been unchanged for too long. Otherwise check whether its pods keep failing.
            if status.active == 0
                && !pods.in_transition.contains(&job)
                && let Some(finding) = stuck(
                    scan,
                    entry,
                    &job,
                    unchanged_seconds,
                    allowed_seconds,
                    default_reason,
                )
            {
                scan.add(finding);
            } else if let Some(finding) = pods.failure_loop(scan, &job, status.active == 0) {
                retrying.push(Finding {
                    about: owner,
                    ..finding
                });
            }
        }
    }
    for (owner, (number, mut finding)) in failures {
        let job = std::mem::replace(&mut finding.about, owner);
        if job != finding.about {
            finding.extent = format!("{} in a row", count(number, "failed Job"));
        }
        let cron_job = cron_jobs.get(&finding.about);
        if cron_job.is_some_and(|cron_job| cron_job.spec.suspend) {
            finding.severity = Severity::Warning;
        }
        // Add the reason why the Job's newest failed pod failed.
        pods.append_failure(scan, &job, &mut finding);
        scan.add(finding);
    }
    // The scan keeps only the first finding about a CronJob. Jobs that are still retrying are added
    // last, so that a failed Job takes precedence.
    for finding in retrying {
        scan.add(finding);
    }
    for (about, cron_job) in &cron_jobs {
        if has_failed_without_trace(cron_job) {
            let cause = "Its last run did not succeed, and it does not keep failed Jobs.";
            scan.add(Finding::warning(about, "LastRunFailed", cause));
        }
    }
}

/// Whether the CronJob's last run did not succeed, and its failed Job may have been deleted.
fn has_failed_without_trace(CronJob { spec, status, .. }: &CronJob) -> bool {
    let deletes_failed_jobs = match spec.job_template.spec.ttl_seconds_after_finished {
        // With a TTL of zero, a Job may be deleted before the CronJob records its success, so a
        // missing success proves nothing.
        Some(0) => return false,
        Some(_) => true,
        None => spec.failed_jobs_history_limit == Some(0),
    };
    deletes_failed_jobs
        && !spec.suspend
        && status.active.is_empty()
        && status.last_successful_time < status.last_schedule_time
}
