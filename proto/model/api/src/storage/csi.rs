//! The names that nodes, controllers and CSI sidecars derive for a volume. They are computed as in
//! Kubernetes.

use sha2::{Digest as _, Sha256};

/// SHA-256 of the joined parts, in hexadecimal.
pub fn digest(parts: &[&str]) -> String {
    hex::encode(Sha256::digest(parts.concat()))
}

/// The volume's name in a Node's `volumesAttached` and `volumesInUse`.
pub fn unique_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// The driver and the handle in a [`unique_name`].
pub fn split_unique_name(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("kubernetes.io/csi/")?.split_once('^')
}

/// The name of the volume's VolumeAttachment.
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", digest(&[handle, driver, node]))
}

/// The volume handle of a CSI ephemeral inline volume.
pub fn inline_handle(pod_uid: &str, volume: &str) -> String {
    format!("csi-{}", digest(&[pod_uid, volume]))
}
