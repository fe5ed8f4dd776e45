//! Fencing: a node that cannot renew its Lease stops the pods that have opted in, so that those
//! pods can safely be replaced on other nodes (ADR 90).
//!
//! The node and the Raft leader communicate through two annotations of the node's Lease. With each
//! renewal, the node writes a [`Coverage`]: its promise to stop these pods unless it renews again
//! in time. When that time has passed, the leader writes a [`Revocation`].

use std::collections::BTreeSet;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

/// A pod opts in by setting this annotation to [`LEASE`].
pub const ANNOTATION: &str = "caravel.io/fencing";
pub const LEASE: &str = "lease";
/// The key of a `NoSchedule` taint that is added to a Node with a [`Revocation`], and removed when
/// the node next renews its Lease.
pub const TAINT: &str = "caravel.io/fenced";
/// The largest [`Coverage::seconds`] that the leader can honour. The leader cannot measure a longer
/// gap since a node's last renewal.
pub const MAX_SECONDS: u32 = 1800;

/// Whether the pod has opted in to fencing. Static pods cannot opt in, because no other node would
/// run them.
pub fn is_requested(pod: &Pod) -> bool {
    annotation(&pod.metadata, ANNOTATION) == Some(LEASE)
        && annotation(&pod.metadata, "kubernetes.io/config.mirror").is_none()
}

/// A node's promise that `pods` will have stopped at most `seconds` after this renewal, unless the
/// node renews again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The pods' UIDs.
    pub pods: BTreeSet<String>,
    pub seconds: u32,
    /// The Lease's `renewTime` in microseconds, which ties the promise to one renewal. A node that
    /// was downgraded to a release without fencing keeps renewing and leaves this annotation
    /// unchanged, and such a leftover annotation must not count as a promise.
    pub renewal: i64,
}

impl Coverage {
    pub const KEY: &str = "caravel.io/fencing-coverage";

    /// The Lease's coverage, or `None` if it was not written with the latest renewal.
    pub fn of(lease: &Lease) -> Option<Self> {
        let coverage: Self = serde_json::from_str(annotation(&lease.metadata, Self::KEY)?).ok()?;
        let renewed = lease.spec.as_ref()?.renew_time.as_ref()?;
        (renewed.0.as_microsecond() == coverage.renewal).then_some(coverage)
    }
}

/// The leader's record that a [`Coverage`] has expired. The covered pods never run again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Revocation {
    /// The pods' UIDs.
    pub pods: BTreeSet<String>,
    /// The PersistentVolumes of these pods, except those that other pods on the node also used.
    pub volumes: BTreeSet<String>,
    /// How long the node had not renewed its Lease.
    pub seconds: u32,
}

impl Revocation {
    pub const KEY: &str = "caravel.io/fencing-revocation";

    pub fn of(lease: &Lease) -> Option<Self> {
        serde_json::from_str(annotation(&lease.metadata, Self::KEY)?).ok()
    }

    /// The revocation, or `None` if the node has renewed its Lease since. A revocation clears the
    /// Lease's `holderIdentity`, and every renewal sets it.
    pub fn of_silent_node(lease: &Lease) -> Option<Self> {
        let holder = lease.spec.as_ref()?.holder_identity.as_ref();
        Self::of(lease).filter(|_| holder.is_none())
    }
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
