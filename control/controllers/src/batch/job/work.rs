//! A Job and its pods, as one look finds them.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use caravel_api::ObjectMetaExt;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus, UncountedTerminatedPods};
use k8s_openapi::api::core::v1::Pod;

use super::member;
use crate::query::outline::Outline;
use crate::workload::pods;

/// `spec.managedBy` where it means this controller.
const OURSELVES: &str = "kubernetes.io/job-controller";

pub struct Work<'a> {
    pub job: &'a Job,
    pub spec: &'a JobSpec,
    pub status: &'a JobStatus,
    /// Every pod of the Job that is still there, by index.
    pub pods: Vec<Outline<Pod>>,
    /// The Job or its namespace is being deleted: nothing is started any more, and no pod is held back.
    pub leaves: bool,
    pub now: Timestamp,
    /// Pods that the status names.
    named: BTreeSet<&'a str>,
}

static NO_SPEC: LazyLock<JobSpec> = LazyLock::new(JobSpec::default);
static NO_STATUS: LazyLock<JobStatus> = LazyLock::new(JobStatus::default);
static NONE: UncountedTerminatedPods = UncountedTerminatedPods {
    failed: None,
    succeeded: None,
};

pub fn is_managed_elsewhere(job: &Job) -> bool {
    let spec = job.spec.as_ref();
    spec.and_then(|spec| spec.managed_by.as_deref())
        .is_some_and(|manager| manager != OURSELVES)
}

impl<'a> Work<'a> {
    pub fn new(job: &'a Job, mut pods: Vec<Outline<Pod>>, leaves: bool, now: Timestamp) -> Self {
        pods.sort_by_cached_key(|pod| (member::index(pod), pod.metadata.uid.clone()));
        let status = job.status.as_ref().unwrap_or(&NO_STATUS);
        let uncounted = uncounted(status);
        let named = uncounted.succeeded.iter().chain(&uncounted.failed);
        Work {
            job,
            spec: job.spec.as_ref().unwrap_or(&NO_SPEC),
            status,
            pods,
            leaves,
            now,
            named: named.flatten().map(String::as_str).collect(),
        }
    }

    pub fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    pub fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// Failures that each index of its own may have.
    pub fn limit_per_index(&self) -> Option<i32> {
        self.spec
            .backoff_limit_per_index
            .filter(|_| self.is_indexed())
    }

    /// Is a pod replaced only when it has ended, not as soon as it is deleted?
    pub fn waits_for_end(&self) -> bool {
        self.spec.pod_replacement_policy.as_deref() == Some("Failed")
            || self.spec.pod_failure_policy.is_some()
    }

    /// Deleted pods have failed too: they may never come to say so. Those that are deleted with their Job have not.
    pub fn has_failed(&self, pod: &Pod) -> bool {
        let is_deleted = pod.metadata.deletion_timestamp.is_some();
        if is_deleted && self.leaves {
            return false;
        }
        match pods::phase(pod) {
            "Failed" => true,
            "Succeeded" => false,
            _ => !self.waits_for_end() && is_deleted,
        }
    }

    /// The pod's index, if the Job has such a one.
    pub fn index(&self, pod: &Pod) -> Option<i32> {
        let completions = self.spec.completions.unwrap_or(0);
        member::index(pod).filter(|index| self.is_indexed() && *index < completions)
    }

    /// May the pod's end count for the Job? One without a finalizer was dealt with before.
    pub fn is_fresh(&self, pod: &Pod) -> bool {
        member::is_held(pod)
            && !self.is_named(pod)
            && (!self.is_indexed() || self.index(pod).is_some())
    }

    pub fn is_named(&self, pod: &Pod) -> bool {
        let uid = pod.metadata.uid();
        self.named.contains(uid)
    }

    pub fn terminating(&self) -> impl Iterator<Item = &Outline<Pod>> {
        self.pods
            .iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_some() && !pods::is_terminal(pod))
    }
}

/// Pods that have ended and are not in the status' counters yet.
pub fn uncounted(status: &JobStatus) -> &UncountedTerminatedPods {
    status.uncounted_terminated_pods.as_ref().unwrap_or(&NONE)
}
