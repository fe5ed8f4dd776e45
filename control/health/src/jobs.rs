//! Finds Jobs that have failed or get no pods. A CronJob is broken until a later Job succeeds.

use crate::object::{Conditions, Object};
use crate::pods::Pods;
use crate::report::{Finding, Reference, count, truncated};
use crate::scan::{GRACE, MAX_CAUSE, Scan};
use crate::workloads::stuck;
use jiff::Timestamp;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;

/// The longest delay before a failed pod is replaced, in seconds.
const MAX_BACKOFF: i64 = 600;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    suspend: bool,
    parallelism: Option<i32>,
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
struct CronStatus {
    last_successful_time: Option<Timestamp>,
}

pub(crate) fn check<'a>(scan: &Scan<'a>, pods: &Pods<'a>) {
    // A history limit may have removed the Job that succeeded.
    let cron_jobs = scan.objects::<Object<IgnoredAny, CronStatus>>("cronjobs.batch");
    let succeeded = BTreeMap::from_iter(cron_jobs.filter_map(|(entry, cron_job)| {
        Some((scan.reference(entry), cron_job.status.last_successful_time?))
    }));
    let mut entries = Vec::from_iter(scan.list("jobs.batch"));
    entries.sort_by_key(|entry| entry.meta.created);
    let mut failures = BTreeMap::<Reference, (usize, Finding)>::new();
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
        let owner = scan.workload_of(entry);
        if status.conditions.if_true("Complete").is_some() {
            failures.remove(&owner);
        } else if let Some(failed) = status.conditions.if_true("Failed") {
            if succeeded.get(&owner).copied() <= failed.last_transition_time.or(entry.meta.created)
            {
                let earlier = failures.get(&owner).map_or(0, |(number, _)| *number);
                let cause = truncated(failed.message.trim_end_matches('.'), MAX_CAUSE) + ".";
                failures.insert(
                    owner,
                    (earlier + 1, Finding::problem(&job, &failed.reason, cause)),
                );
            }
        } else if status.active == 0
            && !spec.suspend
            && spec.parallelism != Some(0)
            && !pods.explained.contains(&job)
        {
            let allowed = if status.failed > 0 {
                GRACE + MAX_BACKOFF
            } else {
                GRACE
            };
            let otherwise = ("NoPods", "It has not finished, and has no active pod.");
            if let Some(finding) = stuck(
                scan,
                entry,
                &job,
                scan.age(metadata.changed()),
                allowed,
                otherwise,
            ) {
                scan.add(finding);
            }
        }
    }
    for (owner, (number, mut finding)) in failures {
        let job = std::mem::replace(&mut finding.about, owner);
        if job != finding.about {
            finding.extent = format!("{} in a row", count(number, "failed Job"));
        }
        pods.append_failure(scan, &job, &mut finding);
        scan.add(finding);
    }
}
