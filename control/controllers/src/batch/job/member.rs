//! Builds a Job's pods, and reads and updates their finalizer and annotations.
//!
//! An `Outline` is a copy of an object without its large fields.

use caravel_api::time;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod};

use super::failure_policy::{self, Verdict};
use super::work::JobWithPods;
use crate::engine::writes::action::Action;
use crate::query::annotations::{DISMISSED, FAILURES, IGNORED_FAILURES, INDEX};
use crate::query::outline::Outline;
use crate::workload::{pods, template};

/// Prevents a pod's removal until the Job has counted its result.
pub const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The maximum length of `generateName`, which leaves five of a label's 63 characters for the
/// random suffix.
const MAX_GENERATE_NAME: usize = 58;

pub fn has_finalizer(pod: &Pod) -> bool {
    let mut finalizers = pod.metadata.finalizers.iter().flatten();
    finalizers.any(|name| name == FINALIZER)
}

/// Removes the Job's finalizer from a pod.
pub fn release(pod: &Outline<Pod>) -> Action {
    pod.update(remove_finalizer)
}

/// Removes the finalizer from a pod that the Job is about to delete, and marks the pod so that it
/// does not count as a failure.
pub fn dismiss(pod: &Outline<Pod>) -> Action {
    pod.update(|pod| {
        let annotations = pod.metadata.annotations.get_or_insert_default();
        annotations.insert(DISMISSED.to_owned(), "true".to_owned());
        remove_finalizer(pod);
    })
}

fn remove_finalizer(pod: &mut Pod) {
    if let Some(finalizers) = &mut pod.metadata.finalizers {
        finalizers.retain(|name| name != FINALIZER);
    }
}

/// Whether [`dismiss`] was applied to the pod.
pub fn is_dismissed(pod: &Pod) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    !has_finalizer(pod) && annotations.is_some_and(|all| all.contains_key(DISMISSED))
}

fn annotation_number(pod: &Pod, annotation: &str) -> Option<i32> {
    let annotations = pod.metadata.annotations.as_ref()?;
    let number = annotations.get(annotation)?.parse().ok();
    number.filter(|number| *number >= 0)
}

pub fn index(pod: &Pod) -> Option<i32> {
    annotation_number(pod, INDEX)
}

/// Returns two counts of the earlier failures of this pod's index. The first has the failures that
/// count towards `backoffLimitPerIndex`. The second also includes those that the `podFailurePolicy`
/// ignores.
pub fn failures(pod: &Pod) -> (i32, i32) {
    let counted = annotation_number(pod, FAILURES).unwrap_or(0);
    let ignored = annotation_number(pod, IGNORED_FAILURES).unwrap_or(0);
    (counted, counted.saturating_add(ignored))
}

/// When the pod's last container finished. Returns `None` unless every container has a finish time.
fn last_finish_time(pod: &Pod) -> Option<Timestamp> {
    let status = pod.status.as_ref()?;
    // Init containers are included because sidecars are among them, and sidecars exit last.
    // Ordinary init containers exit before the main containers start, so they do not affect the
    // maximum.
    let init = status.init_container_statuses.iter().flatten();
    let mut latest: Option<Timestamp> = None;
    for container in init.chain(status.container_statuses.iter().flatten()) {
        let terminated = container.state.as_ref()?.terminated.as_ref()?;
        let finished_at = terminated.finished_at.as_ref()?.0;
        latest = latest.max(Some(finished_at));
    }
    latest
}

/// The best available estimate of when the pod terminated.
pub fn ended_at(pod: &Pod) -> Option<Timestamp> {
    let unready = || {
        let ready = pods::condition(pod, "Ready").filter(|ready| ready.status == "False")?;
        ready.last_transition_time.as_ref().map(|time| time.0)
    };
    // `deletionTimestamp` is the end of the grace period, so subtract that period.
    let deleted = || {
        let at = pod.metadata.deletion_timestamp.as_ref()?.0;
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        Some(time::after(at, -grace))
    };
    let created = || pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    last_finish_time(pod)
        .or_else(unready)
        .or_else(deleted)
        .or_else(created)
}

/// Builds a pod of the Job, with the tracking finalizer.
pub fn new(state: &JobWithPods<'_>) -> Pod {
    let mut pod = template::pod(state.job, &state.spec.template);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|name| name == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }
    pod
}

/// The values that distinguish a pod of an indexed Job from the Job's other pods.
#[derive(Clone, Copy)]
pub struct Indexed {
    index: i32,
    /// Set only if the Job has `backoffLimitPerIndex`.
    failures: Option<IndexFailures>,
}

/// The earlier failures of one index.
#[derive(Clone, Copy, Default)]
struct IndexFailures {
    /// The failures that count towards `backoffLimitPerIndex`.
    counted: i32,
    /// The failures that the `podFailurePolicy` ignores.
    ignored: i32,
}

impl Indexed {
    /// `replaced` is the failed pod whose failure counts the new pod inherits.
    pub fn new(state: &JobWithPods<'_>, index: i32, replaced: Option<&Outline<Pod>>) -> Self {
        let failures = state
            .limit_per_index()
            .map(|_| inherited_failures(state, replaced));
        Indexed { index, failures }
    }
}

/// Adds an index to a new pod of the Job named `job`: in its name, annotations, labels, hostname
/// and environment.
pub fn with_index(mut pod: Pod, job: &str, Indexed { index, failures }: Indexed) -> Pod {
    let suffix = format!("-{index}-");
    let end = job.floor_char_boundary(MAX_GENERATE_NAME.saturating_sub(suffix.len()));
    pod.metadata.generate_name = Some(format!("{}{suffix}", &job[..end.min(job.len())]));
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(INDEX.to_owned(), index.to_string());
    if let Some(IndexFailures { counted, ignored }) = failures {
        annotations.insert(FAILURES.to_owned(), counted.to_string());
        if ignored > 0 {
            annotations.insert(IGNORED_FAILURES.to_owned(), ignored.to_string());
        }
    }
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(INDEX.to_owned(), index.to_string());
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(format!("{job}-{index}"));
    let init = spec.init_containers.iter_mut().flatten();
    init.chain(&mut spec.containers)
        .for_each(add_index_variable);
    pod
}

/// The index's counted and ignored failures, including the failure of `replaced` itself.
fn inherited_failures(state: &JobWithPods<'_>, replaced: Option<&Outline<Pod>>) -> IndexFailures {
    let Some(replaced) = replaced else {
        return IndexFailures::default();
    };
    let (counted, all) = failures(replaced);
    let ignored = all - counted;
    match failure_policy::evaluate(state.spec.pod_failure_policy.as_ref(), replaced) {
        Verdict::Ignored => IndexFailures {
            counted,
            ignored: ignored.saturating_add(1),
        },
        _ => IndexFailures {
            counted: counted.saturating_add(1),
            ignored,
        },
    }
}

fn add_index_variable(container: &mut Container) {
    let variables = container.env.get_or_insert_default();
    if variables.iter().any(|known| known.name == INDEX_VARIABLE) {
        return;
    }
    variables.push(EnvVar {
        name: INDEX_VARIABLE.to_owned(),
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector {
                field_path: format!("metadata.labels['{INDEX}']"),
                ..ObjectFieldSelector::default()
            }),
            ..EnvVarSource::default()
        }),
        ..EnvVar::default()
    });
}
