//! A reference to a stored pod, which the scheduler keeps while waiting for an API write or for the
//! pod's volumes. Thousands of pods can wait like this, and a decoded pod can take much memory. So
//! only a small pod is kept decoded, and a larger one is decoded each time that it is used (ADR
//! 96).

use std::sync::Arc;

use caravel_api::{Kind, ObjectName};
use caravel_store::{Entry, Snapshot};
use k8s_openapi::api::core::v1::Pod;

#[derive(Clone)]
pub struct StoredPod {
    pub entry: Arc<Entry>,
    /// The decoded pod, which is kept only if it is small.
    decoded: Option<Arc<Pod>>,
}

/// The largest decoded size of a small pod, in bytes. An ordinary pod takes a third of this.
const MAX_SMALL_POD_BYTES: usize = 128 << 10;

impl StoredPod {
    /// Returns the stored pod and its decoded form, or `None` if the pod does not exist or cannot
    /// be decoded.
    pub fn get(snapshot: &Snapshot, name: &ObjectName) -> Option<(Self, Arc<Pod>)> {
        let entry = snapshot.entry(&Pod::resource_type().key(&name.namespace, &name.name))?;
        let pod = entry.decode::<Pod>().ok()?;
        let decoded = (entry.decoded_size() <= MAX_SMALL_POD_BYTES).then(|| pod.clone());
        Some((StoredPod { entry, decoded }, pod))
    }

    pub fn name(&self) -> ObjectName {
        self.entry.key.object()
    }

    pub fn uid(&self) -> &str {
        self.entry.meta.uid.as_str()
    }

    pub fn is_small(&self) -> bool {
        self.decoded.is_some()
    }

    pub fn decode(&self) -> Arc<Pod> {
        // Decoding cannot fail here, because it has succeeded before.
        let again = || caravel_host::blocking(|| self.entry.decode().unwrap_or_default());
        self.decoded.clone().unwrap_or_else(again)
    }
}
