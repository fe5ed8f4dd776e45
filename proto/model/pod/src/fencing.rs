//! Fencing: a node stops a pod that opted in when it cannot renew its Lease, so that the pod can
//! safely run elsewhere (ADR 90).
//!
//! The node and the leader agree through two annotations of the Lease: the node writes a
//! [`Coverage`] with each renewal, and the leader writes a [`Revocation`] when that expires.

use std::collections::BTreeSet;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// A pod opts in by setting this annotation to [`LEASE`].
pub const ANNOTATION: &str = "caravel.io/fencing";
pub const LEASE: &str = "lease";
/// `NoSchedule`, on a Node from the revocation of its Lease until its next renewal.
pub const TAINT: &str = "caravel.io/fenced";
/// The longest time without a renewal that the leader can measure.
pub const MAX_SECONDS: u32 = 1800;

/// Static pods cannot opt in: no other node would run them.
pub fn is_requested(pod: &Pod) -> bool {
    annotation(&pod.metadata, ANNOTATION) == Some(LEASE)
        && annotation(&pod.metadata, "kubernetes.io/config.mirror").is_none()
}

/// A node's promise that `pods` have stopped at most `seconds` after this renewal, unless another one follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The pods' UIDs.
    pub pods: BTreeSet<String>,
    pub seconds: u32,
    /// The Lease's `renewTime` in microseconds. It ties the promise to one renewal, because a
    /// release without fencing renews but leaves the annotation behind.
    pub renewal: i64,
}

impl Coverage {
    pub const KEY: &str = "caravel.io/fencing-coverage";

    /// `None` unless the latest renewal made the promise.
    pub fn of(lease: &Lease) -> Option<Self> {
        let coverage: Self = serde_json::from_str(annotation(&lease.metadata, Self::KEY)?).ok()?;
        let renewed = lease.spec.as_ref()?.renew_time.as_ref()?;
        (renewed.0.as_microsecond() == coverage.renewal).then_some(coverage)
    }
}

/// The leader's record that a [`Coverage`] has expired. Its pods never run again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Revocation {
    /// The pods' UIDs.
    pub pods: BTreeSet<String>,
    /// The PersistentVolumes that no other pod of the node used.
    pub volumes: BTreeSet<String>,
    /// How long the node had been silent.
    pub seconds: u32,
}

impl Revocation {
    pub const KEY: &str = "caravel.io/fencing-revocation";

    pub fn of(lease: &Lease) -> Option<Self> {
        serde_json::from_str(annotation(&lease.metadata, Self::KEY)?).ok()
    }

    /// `None` once the node has renewed again. A revocation clears the holder, and every renewal sets it.
    pub fn of_silent_node(lease: &Lease) -> Option<Self> {
        let holder = lease.spec.as_ref()?.holder_identity.as_ref();
        Self::of(lease).filter(|_| holder.is_none())
    }
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
