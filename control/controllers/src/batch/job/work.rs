//! A Job and its pods, as one reconcile sees them.
//!
//! Each pod has a tracking finalizer until the Job's status records the pod's result. An `Outline`
//! is a copy of an object without its large fields. The module `member` reads a pod's completion
//! index and its tracking finalizer.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use caravel_api::ObjectMetaExt;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;

use super::member;
use crate::query::outline::Outline;
use crate::workload::pods;

/// The value of `spec.managedBy` that selects this controller.
const CONTROLLER_NAME: &str = "kubernetes.io/job-controller";

/// The input of a Job's reconcile.
pub struct JobWithPods<'a> {
    pub job: &'a Job,
    pub spec: &'a JobSpec,
    pub status: &'a JobStatus,
    /// All existing pods of the Job, sorted by completion index.
    pub pods: Vec<Outline<Pod>>,
    /// Whether the Job or its namespace is being deleted. No pod is then created, and all finalizers are removed.
    pub is_deleting: bool,
    pub now: Timestamp,
    /// The UIDs in `status.uncountedTerminatedPods`.
    uncounted_uids: BTreeSet<&'a str>,
}

static NO_SPEC: LazyLock<JobSpec> = LazyLock::new(JobSpec::default);
static NO_STATUS: LazyLock<JobStatus> = LazyLock::new(JobStatus::default);
static NO_UNCOUNTED_PODS: UncountedTerminatedPods = UncountedTerminatedPods {
    failed: None,
    succeeded: None,
};

pub fn is_managed_elsewhere(job: &Job) -> bool {
    let spec = job.spec.as_ref();
    spec.and_then(|spec| spec.managed_by.as_deref())
        .is_some_and(|manager| manager != CONTROLLER_NAME)
}

impl<'a> JobWithPods<'a> {
    pub fn new(
        job: &'a Job,
        mut pods: Vec<Outline<Pod>>,
        is_deleting: bool,
        now: Timestamp,
    ) -> Self {
        pods.sort_by_cached_key(|pod| (member::index(pod), pod.metadata.uid.clone()));
        let status = job.status.as_ref().unwrap_or(&NO_STATUS);
        let uncounted = uncounted(status);
        let listed = uncounted.succeeded.iter().chain(&uncounted.failed);
        JobWithPods {
            job,
            spec: job.spec.as_ref().unwrap_or(&NO_SPEC),
            status,
            pods,
            is_deleting,
            now,
            uncounted_uids: listed.flatten().map(String::as_str).collect(),
        }
    }

    pub fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    pub fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// The `backoffLimitPerIndex` of an indexed Job.
    pub fn limit_per_index(&self) -> Option<i32> {
        self.spec
            .backoff_limit_per_index
            .filter(|_| self.is_indexed())
    }

    /// Whether a pod is replaced only once it has terminated, and not as soon as it is terminating.
    pub fn waits_for_termination(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
            || self.spec.pod_failure_policy.is_some()
    }

    /// Whether the pod counts as failed. Unless [`Self::waits_for_termination`] is true, a
    /// terminating pod counts as failed, since it may never report a final phase. A pod that is
    /// deleted along with its Job never counts as failed.
    pub fn has_failed(&self, pod: &Pod) -> bool {
        let is_deleted = pod.metadata.deletion_timestamp.is_some();
        if is_deleted && self.is_deleting {
            return false;
        }
        match pods::phase(pod) {
            "Failed" => true,
            "Succeeded" => false,
            _ => !self.waits_for_termination() && is_deleted,
        }
    }

    /// The pod's completion index, if the Job is indexed and the index is in range.
    pub fn index(&self, pod: &Pod) -> Option<i32> {
        let completions = self.spec.completions.unwrap_or(0);
        member::index(pod).filter(|index| self.is_indexed() && *index < completions)
    }

    /// Whether the pod's result is still to be recorded. A pod without the finalizer has already
    /// been handled, and a pod with an invalid index is never recorded.
    pub fn needs_recording(&self, pod: &Pod) -> bool {
        member::has_finalizer(pod)
            && !self.is_listed(pod)
            && (!self.is_indexed() || self.index(pod).is_some())
    }

    /// Whether the pod is in `status.uncountedTerminatedPods`.
    pub fn is_listed(&self, pod: &Pod) -> bool {
        let uid = pod.metadata.uid();
        self.uncounted_uids.contains(uid)
    }

    pub fn terminating(&self) -> impl Iterator<Item = &Outline<Pod>> {
        self.pods
            .iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_some() && !pods::is_terminal(pod))
    }
}

/// The terminated pods that the status lists and has not added to its counters yet.
pub fn uncounted(status: &JobStatus) -> &UncountedTerminatedPods {
    status
        .uncounted_terminated_pods
        .as_ref()
        .unwrap_or(&NO_UNCOUNTED_PODS)
}
