//! Groups the pods that are not healthy by their workload, so that a health report has one
//! *finding* for each workload. A datastore index selects these pods, so healthy pods are not read.
//!
//! A `Scan` is one run of all health checks. It builds the groups once, with [`Pods::read`], and
//! the checks of workloads and Jobs use them. [`Pods::check`] then reports the remaining groups.

mod cause;
mod state;

use crate::events::Event;
use crate::report::{Finding, Reference, Severity, count, truncated};
use crate::scan::{CONTROLLER_GRACE_SECONDS, Index, MAX_REASON_BYTES, Scan};
use caravel_pod::messages::READINESS_PROBE;
use caravel_store::Entry;
use state::{CRASH_LOOP_RESTARTS, Pod, STABLE_RUN_SECONDS, State};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Indexes every pod that may be unhealthy under one key, the empty string.
const INDEX: Index = ("health", |entry| {
    let is_healthy_at_any_time = serde_json::from_slice::<Pod>(&entry.json)
        .is_ok_and(|pod| state::is_healthy_at_any_time(&pod));
    let may_be_unhealthy = !is_healthy_at_any_time || entry.meta.is_terminating();
    if may_be_unhealthy {
        vec![String::new()]
    } else {
        Vec::new()
    }
});

/// The pods of one workload. A pod without a workload is a group of its own, and the functions
/// below treat that pod as the workload.
#[derive(Default)]
struct Group<'a> {
    /// The unhealthy pod with the highest severity.
    worst: Option<UnhealthyPod<'a>>,
    /// The number of unhealthy pods.
    affected: usize,
    is_starting: bool,
    is_stopping: bool,
    newest_failed: Option<&'a Arc<Entry>>,
    /// The number of pods that failed soon after their creation.
    short_lived: usize,
    /// Whether one of those pods failed so recently that its replacement may still fail too.
    may_fail_again: bool,
}

struct UnhealthyPod<'a> {
    severity: Severity,
    reason: String,
    entry: &'a Arc<Entry>,
}

impl<'a> Group<'a> {
    /// Counts a failed pod. Its controller replaces it, so only repeated failures are a fault.
    fn add_failed(&mut self, scan: &Scan<'a>, entry: &'a Arc<Entry>, pod: &Pod) {
        let created = entry.meta.created;
        // The latest change of the pod's conditions is taken as the time of its failure.
        let since_failure = scan.age(pod.status.conditions.changed().max(created));
        let lifetime = scan.age(created) - since_failure;
        if lifetime < STABLE_RUN_SECONDS {
            self.short_lived += 1;
            // The replacement may fail after a similar lifetime, so it is too early to assume
            // recovery. After a lifetime of 100 s, for example, wait 200 s plus the grace period.
            if since_failure < 2 * lifetime + CONTROLLER_GRACE_SECONDS {
                self.may_fail_again = true;
            }
        }
        let is_newest = self
            .newest_failed
            .is_none_or(|other| other.meta.created <= created);
        if is_newest {
            self.newest_failed = Some(entry);
        }
    }
}

pub(crate) struct Pods<'a> {
    groups: BTreeMap<Reference, Group<'a>>,
    /// The workloads and single pods whose warnings are expected, because pods are starting or stopping.
    pub in_transition: BTreeSet<Reference>,
}

impl<'a> Pods<'a> {
    pub fn read(scan: &Scan<'a>) -> Self {
        let mut groups = BTreeMap::<Reference, Group<'a>>::new();
        for entry in scan.search("pods", scan.request.namespace, INDEX, "") {
            let Some(pod) = scan.parse::<Pod>(entry) else {
                continue;
            };
            let group = groups.entry(scan.workload_of(entry)).or_default();
            match state::of(scan, entry, &pod) {
                State::Healthy => {}
                State::Starting => group.is_starting = true,
                State::Stopping => group.is_stopping = true,
                State::FailedWithController => group.add_failed(scan, entry, &pod),
                State::Unhealthy(severity, reason) => {
                    group.affected += 1;
                    // A more serious severity sorts lower.
                    let is_worst = group
                        .worst
                        .as_ref()
                        .is_none_or(|worst| severity < worst.severity);
                    if is_worst {
                        let reason = truncated(reason, MAX_REASON_BYTES);
                        group.worst = Some(UnhealthyPod {
                            severity,
                            reason,
                            entry,
                        });
                    }
                }
            }
        }
        for group in groups.values_mut().filter(|group| group.is_stopping) {
            // In a rollout, a new pod may be unschedulable only until the stopping pod frees its
            // resources.
            if let Some(worst) = &group.worst
                && worst.reason == state::UNSCHEDULED
            {
                group.worst = None;
            }
        }
        let changing = groups
            .iter()
            .filter(|(_, group)| group.is_starting || group.is_stopping);
        let in_transition = changing.map(|(workload, _)| workload.clone()).collect();
        Pods {
            groups,
            in_transition,
        }
    }

    /// The finding about a workload's worst pod.
    pub fn finding(&self, scan: &Scan<'a>, workload: &Reference) -> Option<Finding> {
        let group = self.groups.get(workload)?;
        let UnhealthyPod {
            severity,
            reason,
            entry,
        } = group.worst.as_ref()?;
        let mut finding = Finding {
            severity: *severity,
            ..Finding::problem(workload, reason, "")
        };
        if workload.kind != "Pod" {
            finding.extent = format!("{} affected", count(group.affected, "pod"));
        }
        // Add why this pod is unhealthy.
        cause::append(scan, entry, &mut finding);
        Some(finding)
    }

    /// The finding about a workload whose pods keep failing and being replaced, for example because
    /// they are evicted. `is_backing_off` means that the controller is delaying the next pod.
    pub fn failure_loop(
        &self,
        scan: &Scan<'a>,
        workload: &Reference,
        is_backing_off: bool,
    ) -> Option<Finding> {
        let group = self
            .groups
            .get(workload)
            // A workload with an unhealthy pod is reported by `Self::finding` instead.
            .filter(|group| group.worst.is_none())?;
        // During a back-off no pod runs, so the absence of failures proves nothing.
        let has_recovered = !group.may_fail_again && !is_backing_off;
        if group.short_lived < CRASH_LOOP_RESTARTS || has_recovered {
            return None;
        }
        let mut finding = Finding {
            extent: count(group.short_lived, "failed pod"),
            ..Finding::warning(workload, "PodsFailing", "")
        };
        self.append_failure(scan, workload, &mut finding);
        Some(finding)
    }

    /// Adds why the newest failed pod of a workload failed.
    pub fn append_failure(&self, scan: &Scan<'a>, workload: &Reference, finding: &mut Finding) {
        if let Some(entry) = self
            .groups
            .get(workload)
            .and_then(|group| group.newest_failed)
        {
            cause::append(scan, entry, finding);
        }
    }

    /// Reports the unhealthy pods whose workload has no finding yet, and those without a workload.
    pub fn check(&self, scan: &Scan<'a>) {
        for workload in self
            .groups
            .keys()
            .filter(|workload| !scan.is_reported(workload))
        {
            if let Some(finding) = self.finding(scan, workload) {
                scan.add(finding);
            } else if self.in_transition.contains(workload) {
                scan.count_in_progress();
            }
        }
    }
}

/// Whether the pod's readiness is flapping: `event` counts too few failed probes for the probe to
/// have failed all the time. For example, 30 failures at intervals of 10 s cover only 300 s of an
/// event that spans 600 s, so the probe must have passed in between.
pub(crate) fn is_flapping<'a>(scan: &Scan<'a>, entry: &'a Entry, event: &Event) -> bool {
    event.message.starts_with(READINESS_PROBE)
        && scan.parse::<Pod>(entry).is_some_and(|pod| {
            let failing_seconds = event.count().saturating_mul(pod.spec.readiness_interval());
            failing_seconds < event.span_seconds() * 3 / 4
        })
}
