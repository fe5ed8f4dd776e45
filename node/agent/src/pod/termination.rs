//! The reasons for which the node itself stops a pod that nobody deleted. The reasons and messages
//! match the kubelet's.

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

/// The grace period, in seconds, of an eviction that must free a resource immediately.
pub(crate) const IMMEDIATE_GRACE_SECONDS: i64 = 2;
pub(crate) const DISRUPTION_REASON: &str = "TerminationByKubelet";
/// The message for a pod that was stopped by fencing. Such a pod has opted in to run only while its
/// node renews its Lease.
pub(crate) const FENCED: &str = "The node's lease expired, so the pod was stopped";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    /// The pod exceeded its own `ephemeral-storage` limit, an emptyDir's `sizeLimit`, or the size
    /// of a volume on a disk that is running low.
    StorageLimit,
    NodePressure,
    Shutdown,
}

impl Cause {
    /// The pod's `status.reason`.
    pub fn reason(self) -> &'static str {
        match self {
            Self::StorageLimit | Self::NodePressure => "Evicted",
            Self::Shutdown => "Terminated",
        }
    }

    /// Whether the pod gets the condition `DisruptionTarget`, which means that the pod is not at
    /// fault.
    pub fn is_disruption(self) -> bool {
        self != Self::StorageLimit
    }
}

/// The node's decision to terminate a pod. It is stored on disk and read by later releases, so
/// fields may be added but not changed, and a new field needs a default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Termination {
    pub cause: Cause,
    pub message: String,
    /// An upper limit on the pod's own grace period, in seconds.
    pub grace: i64,
}

impl Termination {
    /// Reconstructs a termination from the pod's status. It finds one that the daemon began and
    /// reported before a restart, but did not complete.
    pub fn in_status(pod: &Pod) -> Option<Self> {
        let status = pod.status.as_ref()?;
        let disrupted = caravel_pod::status::condition(pod, "DisruptionTarget")
            .is_some_and(|condition| condition.reason.as_deref() == Some(DISRUPTION_REASON));
        let cause = match (status.reason.as_deref()?, disrupted) {
            ("Evicted", false) => Cause::StorageLimit,
            ("Evicted", true) => Cause::NodePressure,
            ("Terminated", true) => Cause::Shutdown,
            _ => return None,
        };
        (!caravel_pod::status::is_terminal(pod)).then(|| Self {
            cause,
            message: status.message.clone().unwrap_or_default(),
            grace: IMMEDIATE_GRACE_SECONDS,
        })
    }
}

/// The node's request to stop a pod, for an eviction or a shutdown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StopRequest {
    /// Stop the containers, and move the pod to a final phase.
    Terminate(Termination),
    /// Stop the containers within this many seconds, without ending the pod. After the next boot,
    /// its restart policy decides whether they start again.
    Suspend(i64),
}

impl StopRequest {
    pub fn grace(&self) -> i64 {
        match self {
            Self::Terminate(termination) => termination.grace,
            Self::Suspend(grace) => *grace,
        }
    }
}
