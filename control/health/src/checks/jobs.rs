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
/// The default reason and cause for a Job that gets no pods.
const NO_PODS: (&str, &str) = ("NoPods", "It has not finished, and has no active pod.");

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

/// The consecutive failed Jobs of one CronJob, or one failed Job that has no CronJob.
struct Failures {
    in_a_row: usize,
    /// The finding about the latest failed Job.
    latest: Finding,
}

/// Reports the following, in this order. The order matters, because the scan keeps only the first
/// finding about each object.
///
/// 1. Unfinished Jobs that get no pods.
/// 2. Failed Jobs, under their CronJob if they have one. The Jobs are read oldest first, so the
///    history "failed, complete, failed, failed" gives `2 failed Jobs in a row`.
/// 3. Unfinished Jobs whose pods keep failing, also under their CronJob.
/// 4. CronJobs whose failed Job has been deleted.
pub(crate) fn check<'a>(scan: &Scan<'a>, pods: &Pods<'a>) {
    let cron_jobs = BTreeMap::from_iter(
        scan.objects::<CronJob>("cronjobs.batch")
            .map(|(entry, cron_job)| (scan.reference(entry), cron_job)),
    );
    let mut entries = Vec::from_iter(scan.list("jobs.batch"));
    entries.sort_by_key(|entry| entry.meta.created);
    let mut failures_by_owner = BTreeMap::<Reference, Failures>::new();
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
            failures_by_owner.remove(&owner);
        } else if let Some(failed) = status.conditions.if_true("Failed") {
            // Ignore this failure if the CronJob has succeeded since. The time comes from the
            // CronJob's status, because a history limit may have removed the successful Job.
            let cron_job = cron_jobs.get(&owner);
            let succeeded_at = cron_job.and_then(|cron_job| cron_job.status.last_successful_time);
            let failed_at = failed.last_transition_time.or(entry.meta.created);
            // `None`, for no success at all, compares as earlier than any time.
            if succeeded_at <= failed_at {
                let earlier = failures_by_owner
                    .get(&owner)
                    .map_or(0, |failures| failures.in_a_row);
                let cause = truncated(failed.message.trim_end_matches('.'), MAX_CAUSE_BYTES) + ".";
                let failures = Failures {
                    in_a_row: earlier + 1,
                    latest: Finding::problem(&job, &failed.reason, cause),
                };
                failures_by_owner.insert(owner, failures);
            }
        } else if !spec.suspend && spec.parallelism != Some(0) {
            // The Job is unfinished, and should have pods. A pod is in transition while it is
            // starting or stopping.
            let has_no_pods = status.active == 0 && !pods.in_transition.contains(&job);
            let unchanged_seconds = scan.age(metadata.changed());
            let grace = grace_seconds(&status);
            // `stuck` returns a finding once the Job has gone without pods for too long.
            if has_no_pods
                && let Some(finding) = stuck(scan, entry, &job, unchanged_seconds, grace, NO_PODS)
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
    for (owner, failures) in failures_by_owner {
        let cron_job = cron_jobs.get(&owner);
        let is_suspended = cron_job.is_some_and(|cron_job| cron_job.spec.suspend);
        report_failures(scan, pods, owner, failures, is_suspended);
    }
    for finding in retrying {
        scan.add(finding);
    }
    for (about, cron_job) in &cron_jobs {
        if may_have_deleted_failed_job(cron_job) {
            let cause = "Its last run did not succeed, and it does not keep failed Jobs.";
            scan.add(Finding::warning(about, "LastRunFailed", cause));
        }
    }
}

/// How long a Job may have no pods. After a failed pod, the Job's controller backs off before it
/// creates the next one.
fn grace_seconds(status: &Status) -> i64 {
    if status.failed > 0 {
        CONTROLLER_GRACE_SECONDS + MAX_BACKOFF_SECONDS
    } else {
        CONTROLLER_GRACE_SECONDS
    }
}

/// Reports the latest failed Job under `owner`, which is its CronJob or else the Job itself.
fn report_failures<'a>(
    scan: &Scan<'a>,
    pods: &Pods<'a>,
    owner: Reference,
    failures: Failures,
    is_suspended: bool,
) {
    let mut finding = failures.latest;
    let job = finding.about;
    let has_cron_job = job != owner;
    finding.about = owner;
    if has_cron_job {
        finding.extent = format!("{} in a row", count(failures.in_a_row, "failed Job"));
    }
    if is_suspended {
        finding.severity = Severity::Warning;
    }
    // Add the reason why the Job's newest failed pod failed.
    pods.append_failure(scan, &job, &mut finding);
    scan.add(finding);
}

/// Whether the CronJob's last run did not succeed, and its failed Job may have been deleted.
fn may_have_deleted_failed_job(CronJob { spec, status, .. }: &CronJob) -> bool {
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
