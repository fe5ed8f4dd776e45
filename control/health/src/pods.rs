//! Groups the pods that are not healthy by their workload. A datastore index selects them, so healthy pods are not
//! read.

mod cause;
mod state;

use crate::events::Event;
use crate::report::{Finding, Reference, Severity, count, truncated};
use crate::scan::{GRACE, Index, MAX_REASON, Scan};
use caravel_pod::messages::READINESS_PROBE;
use caravel_store::Entry;
use state::{Pod, RESTARTS, STABLE, State};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const INDEX: Index = ("health", |entry| {
    let is_settled =
        serde_json::from_slice::<Pod>(&entry.json).is_ok_and(|pod| state::is_settled(&pod));
    Vec::from_iter((!is_settled || entry.meta.is_terminating()).then(String::new))
});

/// The pods of one workload, or one pod without a workload.
#[derive(Default)]
struct Group<'a> {
    worst: Option<(Severity, String, &'a Arc<Entry>)>,
    affected: usize,
    is_starting: bool,
    is_stopping: bool,
    newest_failed: Option<&'a Arc<Entry>>,
    /// The number of pods that failed soon after their creation.
    short_lived: usize,
    /// Whether one of them failed so recently that its replacement may fail too.
    may_fail_again: bool,
}

pub(crate) struct Pods<'a> {
    groups: BTreeMap<Reference, Group<'a>>,
    /// The workloads and single pods whose warnings are expected, because pods are starting or stopping.
    pub explained: BTreeSet<Reference>,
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
                State::Replaced => {
                    let since = scan.age(pod.status.conditions.changed().max(entry.meta.created));
                    let lifetime = scan.age(entry.meta.created) - since;
                    if lifetime < STABLE {
                        group.short_lived += 1;
                        group.may_fail_again |= since < 2 * lifetime + GRACE;
                    }
                    if group
                        .newest_failed
                        .is_none_or(|other| other.meta.created <= entry.meta.created)
                    {
                        group.newest_failed = Some(entry);
                    }
                }
                State::Unhealthy(severity, reason) => {
                    group.affected += 1;
                    if group
                        .worst
                        .as_ref()
                        .is_none_or(|(worst, ..)| severity < *worst)
                    {
                        group.worst = Some((severity, truncated(reason, MAX_REASON), entry));
                    }
                }
            }
        }
        for group in groups.values_mut().filter(|group| group.is_stopping) {
            // In a rollout, a new pod may need the place of the one that is stopping.
            group
                .worst
                .take_if(|(_, reason, _)| reason == state::UNSCHEDULED);
        }
        let changing = groups
            .iter()
            .filter(|(_, group)| group.is_starting || group.is_stopping);
        let explained = changing.map(|(about, _)| about.clone()).collect();
        Pods { groups, explained }
    }

    /// The finding about a workload's worst pod.
    pub fn finding(&self, scan: &Scan<'a>, about: &Reference) -> Option<Finding> {
        let group = self.groups.get(about)?;
        let (severity, reason, entry) = group.worst.as_ref()?;
        let mut finding = Finding {
            severity: *severity,
            ..Finding::problem(about, reason, "")
        };
        if about.kind != "Pod" {
            finding.extent = format!("{} affected", count(group.affected, "pod"));
        }
        cause::append(scan, entry, &mut finding);
        Some(finding)
    }

    /// The finding about a workload whose pods keep failing and being replaced, as by evictions.
    /// While its controller `is_backing_off`, a period without failures does not count as recovery.
    pub fn failure_loop(
        &self,
        scan: &Scan<'a>,
        about: &Reference,
        is_backing_off: bool,
    ) -> Option<Finding> {
        let group = self
            .groups
            .get(about)
            .filter(|group| group.worst.is_none())?;
        (group.short_lived >= RESTARTS && (group.may_fail_again || is_backing_off)).then(|| {
            let mut finding = Finding {
                extent: count(group.short_lived, "failed pod"),
                ..Finding::warning(about, "PodsFailing", "")
            };
            self.append_failure(scan, about, &mut finding);
            finding
        })
    }

    /// Adds why the newest failed pod of a workload failed.
    pub fn append_failure(&self, scan: &Scan<'a>, about: &Reference, finding: &mut Finding) {
        if let Some(entry) = self.groups.get(about).and_then(|group| group.newest_failed) {
            cause::append(scan, entry, finding);
        }
    }

    /// Reports the groups that no workload's finding covers.
    pub fn check(&self, scan: &Scan<'a>) {
        for about in self.groups.keys().filter(|about| !scan.is_reported(about)) {
            if let Some(finding) = self.finding(scan, about) {
                scan.add(finding);
            } else if self.explained.contains(about) {
                scan.count_in_progress();
            }
        }
    }
}

/// Whether the pod's readiness is flapping: the event counts so few probe failures that the probe must also have
/// passed.
pub(crate) fn is_flapping<'a>(scan: &Scan<'a>, entry: &'a Entry, event: &Event) -> bool {
    event.message.starts_with(READINESS_PROBE)
        && scan.parse::<Pod>(entry).is_some_and(|pod| {
            let failing = event.count().saturating_mul(pod.spec.readiness_interval());
            failing < event.span() * 3 / 4
        })
}
