//! Detects PersistentVolumeClaims that a directory on a node cannot satisfy, such as claims for
//! shared access or for a block device.

use caravel_api::storage::LOCAL_PATH;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::storage::matching::claim_spec;

/// Returns why the local-path provisioner cannot serve `claim`, or `None` if it can.
pub(super) fn refusal(claim: &PersistentVolumeClaim) -> Option<String> {
    let spec = claim_spec(claim);
    let shared = spec
        .access_modes
        .iter()
        .flatten()
        .any(|mode| !matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod"));
    if shared {
        return Some(
            "NodePath only supports ReadWriteOnce and ReadWriteOncePod (1.22+) access modes"
                .to_owned(),
        );
    }
    if spec.selector.is_some() {
        return Some("claim.Spec.Selector is not supported".to_owned());
    }
    if spec.volume_mode.as_deref() == Some("Block") {
        return Some(format!(
            "{LOCAL_PATH} does not support block volume provisioning"
        ));
    }
    if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        return Some(format!(
            "plugin {LOCAL_PATH:?} is not a CSI plugin. Only CSI plugin can provision a claim with a datasource"
        ));
    }
    None
}
