//! Expands a CSI volume on the node (`NodeExpandVolume`), after the driver's external resizer has
//! expanded it in the storage backend. It follows upstream's `operationexecutor/node_expander.go`.
//!
//! There are two entry points:
//!
//! - `expand_if_pending` acts on a claim that is waiting for a node, and updates its status.
//! - `expand_after_other_node` catches up on a ReadWriteMany volume whose claim another node has
//!   already marked as resized. It leaves the claim unchanged.

use std::collections::BTreeMap;

use caravel_api::storage::annotation;
use caravel_api::{ObjectMetaExt, Quantity, time};
use caravel_kubelet::csi::expand::Size;
use caravel_kubelet::csi::{Expand, Feature};
use caravel_node_state::events::Kind;
use caravel_volumes::Claimed;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim as Claim, PersistentVolumeClaimCondition as Condition, Pod,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tonic::Code;

use super::client::{Driver, TIMEOUT};
use super::error::CsiError;
use super::volume::Volume;
use super::{Csi, VolumeUse, request};
use crate::socket::call;

const STORAGE: &str = "storage";
const ERROR_CONDITION: &str = "NodeResizeError";
const PENDING_CONDITION: &str = "FileSystemResizePending";
const RESIZE_CONDITIONS: [&str; 4] = [
    "Resizing",
    PENDING_CONDITION,
    ERROR_CONDITION,
    "ControllerResizeError",
];

/// Returns the size to expand to, if the claim is waiting for the node to expand the volume.
fn pending_size(claimed: &Claimed) -> Option<&QuantityText> {
    let (status, volume) = (claimed.claim.status.as_ref()?, claimed.volume.as_ref()?);
    let size = volume.spec.as_ref()?.capacity.as_ref()?.get(STORAGE)?;
    let resize_statuses = status.allocated_resource_statuses.as_ref();
    let is_due = match resize_statuses
        .and_then(|resize_statuses| resize_statuses.get(STORAGE))
        .map(String::as_str)
    {
        Some(resize_status) => {
            matches!(resize_status, "NodeResizePending" | "NodeResizeInProgress")
        }
        // Older resizers set only the condition.
        None => status
            .conditions
            .iter()
            .flatten()
            .any(|condition| condition.type_ == PENDING_CONDITION),
    };
    is_due.then_some(size)
}

fn bytes(size: &QuantityText) -> i64 {
    Quantity::parse(&size.0).map_or(0, |quantity| quantity.value())
}

fn requested_bytes(claim: &Claim) -> Option<i64> {
    let resources = claim.spec.as_ref()?.resources.as_ref()?;
    resources.requests.as_ref()?.get(STORAGE).map(bytes)
}

/// The claim's capacity in bytes.
pub(super) fn capacity(volume: &Volume) -> Option<i64> {
    let status = volume.claimed.as_ref()?.claim.status.as_ref()?;
    status.capacity.as_ref()?.get(STORAGE).map(bytes)
}

fn is_use_of(volume_use: &VolumeUse, volume: &Volume) -> bool {
    volume_use.driver == volume.source.driver && volume_use.handle == volume.source.volume_handle
}

/// The volume's size according to `csi.uses`, this node's saved record of each pod's volumes.
pub(super) fn applied_size(csi: &Csi, volume: &Volume) -> Option<i64> {
    let uses = csi.uses.lock();
    let all = uses.values().flat_map(BTreeMap::values);
    let same = all.filter(|volume_use| is_use_of(volume_use, volume));
    same.filter_map(|volume_use| volume_use.size).max()
}

async fn record_size(csi: &Csi, volume: &Volume, size: i64) {
    for volume_use in csi.uses.lock().values_mut().flat_map(BTreeMap::values_mut) {
        if is_use_of(volume_use, volume) {
            volume_use.size = Some(size);
        }
    }
    // If saving fails, a restarted daemon repeats the expansion, which drivers allow.
    let _ = csi.uses.save().await;
}

/// Expands the volume if its claim is waiting for that. The caller holds the volume's lock. A
/// failure only emits an Event, since the volume is usable at its old size.
pub(super) async fn expand_if_pending(
    csi: &Csi,
    pod: &Pod,
    volume: &Volume,
    driver: &Driver,
    features: &[Feature],
) {
    let is_expandable = features.contains(&Feature::Expand) && !volume.read_only;
    if !is_expandable {
        return;
    }
    let Some(claimed) = &volume.claimed else {
        return;
    };
    let Some(size) = pending_size(claimed) else {
        return;
    };
    let expansion = async {
        let claim = patch_resize_status(csi, &claimed.claim, Progress::Started).await?;
        let message = expand_request(csi, pod, volume, features, bytes(size)).await?;
        let mut client = driver.client();
        let response = call(TIMEOUT, message, |request| {
            client.node_expand_volume(request)
        })
        .await;
        let Err(failure) = response else {
            // The volume has its new size, which completes the resize.
            record_size(csi, volume, bytes(size)).await;
            return patch_resize_status(csi, &claim, Progress::Completed(size)).await;
        };
        // A resize that stays `NodeResizeInProgress` is retried, and an infeasible one is not.
        let resize_status = match failure.code() {
            Code::InvalidArgument | Code::OutOfRange | Code::NotFound => "NodeResizeInfeasible",
            // The user has since requested another size, and the external resizer starts on that
            // size only once this resize is marked infeasible.
            _ if requested_bytes(&claim).is_some_and(|wanted| wanted != bytes(size)) => {
                "NodeResizeInfeasible"
            }
            _ => "NodeResizeInProgress",
        };
        // Write the failure to the claim, with two exceptions. After an error that is not final,
        // such as a timeout, the expansion may still succeed. `FailedPrecondition` only means that
        // the driver cannot expand the volume while it is mounted.
        if failure.is_final() && failure.code() != Code::FailedPrecondition {
            let message = format!("failed to expand pvc with {failure}");
            let failed = Progress::Failed {
                resize_status,
                message,
            };
            patch_resize_status(csi, &claim, failed).await?;
        }
        Err(failure.into())
    };
    let result = expansion.await.map(drop);
    emit_event(csi, pod, volume, result);
}

fn emit_event(csi: &Csi, pod: &Pod, volume: &Volume, result: Result<(), CsiError>) {
    let (name, node) = (&volume.name, &csi.settings.node_name);
    let (kind, reason, message) = match result {
        Ok(()) => (
            Kind::Normal,
            "FileSystemResizeSuccessful",
            format!("MountVolume.NodeExpandVolume succeeded for volume {name:?} {node}"),
        ),
        Err(error) => (
            Kind::Warning,
            "VolumeResizeFailed",
            error
                .during("NodeExpandVolume.NodeExpandVolume", name)
                .to_string(),
        ),
    };
    csi.events.pod(pod, kind, reason, message);
}

/// Returns the claim's capacity if another node has expanded the volume beyond `applied`, the size
/// that this node has recorded. If no size is recorded, any capacity counts as larger.
fn missed_size(volume: &Volume, applied: Option<i64>) -> Option<i64> {
    let claim = &volume.claimed.as_ref()?.claim;
    let is_shared = volume
        .access_modes
        .iter()
        .any(|mode| mode == "ReadWriteMany");
    let key = "volume.kubernetes.io/node-expansion-not-required";
    let is_exempt = annotation(&claim.metadata, key).is_some() || volume.read_only;
    capacity(volume).filter(|size| is_shared && !is_exempt && applied < Some(*size))
}

/// Catches up with an expansion on another node. Every node that mounts the volume must expand it,
/// although the first node to do so already marks the claim as resized. The caller holds the
/// volume's lock.
pub(super) async fn expand_after_other_node(
    csi: &Csi,
    pod: &Pod,
    volume: &Volume,
    driver: &Driver,
    features: &[Feature],
) {
    let applied = applied_size(csi, volume);
    if !features.contains(&Feature::Expand) {
        return;
    }
    let Some(size) = missed_size(volume, applied) else {
        return;
    };
    let expansion = async {
        let message = expand_request(csi, pod, volume, features, size).await?;
        let mut client = driver.client();
        let result = call(TIMEOUT, message, |request| {
            client.node_expand_volume(request)
        })
        .await;
        // Recording the size prevents further attempts. Like the kubelet, record it after a
        // success, and also if the driver cannot expand this volume while it is mounted.
        let needs_no_retry = match &result {
            Ok(_) => true,
            Err(failure) => matches!(
                failure.code(),
                Code::Unimplemented | Code::FailedPrecondition
            ),
        };
        if needs_no_retry {
            record_size(csi, volume, size).await;
        }
        result.map(drop).map_err(CsiError::from)
    };
    let result = expansion.await;
    // Without a recorded size, this node could not tell whether the volume had grown, and called
    // the driver only as a precaution. A success then needs no Event.
    if applied.is_some() || result.is_err() {
        emit_event(csi, pod, volume, result);
    }
}

async fn expand_request(
    csi: &Csi,
    pod: &Pod,
    volume: &Volume,
    features: &[Feature],
    required_bytes: i64,
) -> Result<Expand, CsiError> {
    let (directory, uid) = (&csi.settings.kubelet_dir, pod.metadata.uid.as_deref());
    let staging = (features.contains(&Feature::Stage)).then(|| volume.staging_path(directory));
    let target = volume.target_path(directory, uid.unwrap_or_default());
    Ok(Expand {
        volume_id: volume.source.volume_handle.clone(),
        path: target.display().to_string(),
        size: Some(Size { required_bytes }),
        staging_path: staging.unwrap_or_default().display().to_string(),
        access: Some(volume.access(features, None)),
        secrets: request::secrets(csi, volume.source.node_expand_secret_ref.as_ref()).await?,
    })
}

/// The stage of a resize that is written to the claim's status.
enum Progress<'a> {
    Started,
    /// The volume has this capacity now. The resize's status and conditions are removed.
    Completed(&'a QuantityText),
    Failed {
        resize_status: &'static str,
        /// The message of the condition `NodeResizeError`.
        message: String,
    },
}

/// Updates the claim's resize status, and fails if the claim has changed since it was read.
async fn patch_resize_status(
    csi: &Csi,
    claim: &Claim,
    progress: Progress<'_>,
) -> Result<Claim, CsiError> {
    let (resize_status, new_capacity, error) = match progress {
        Progress::Started => (Some("NodeResizeInProgress"), None, None),
        Progress::Completed(size) => (None, Some(size), None),
        Progress::Failed {
            resize_status,
            message,
        } => (Some(resize_status), None, Some(message)),
    };
    let status = claim.status.clone().unwrap_or_default();
    let mut conditions = status.conditions.unwrap_or_default();
    if new_capacity.is_some() {
        conditions.retain(|condition| !RESIZE_CONDITIONS.contains(&condition.type_.as_str()));
    }
    if let Some(message) = error {
        conditions.retain(|condition| condition.type_ != ERROR_CONDITION);
        conditions.push(Condition {
            type_: ERROR_CONDITION.into(),
            status: "True".into(),
            message: Some(message),
            last_transition_time: Some(time::time(time::now())),
            ..Condition::default()
        });
    }
    // Wrap the conditions in an empty claim, only to serialize them.
    let mut changed = Claim::default();
    changed.status.get_or_insert_default().conditions = Some(conditions);
    let conditions = caravel_codec::to_value(&changed)["status"]["conditions"].take();
    let meta = &claim.metadata;
    let mut patch = json!({
        "metadata": {"resourceVersion": meta.resource_version},
        "status": {"conditions": conditions, "allocatedResourceStatuses": {STORAGE: resize_status}},
    });
    if let Some(size) = new_capacity {
        patch["status"]["capacity"] = json!({STORAGE: size.0});
    }
    let claims = csi.api.namespaced::<Claim>(meta.namespace());
    let (params, patch) = (PatchParams::default(), Patch::Merge(&patch));
    let written = claims.patch_status(meta.name(), &params, &patch);
    csi.api.request(written).await.map_err(CsiError::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_write_many_volume_is_expanded_unless_this_node_has_applied_its_size() {
        let claim = json!({"status": {"capacity": {"storage": "2"}}});
        let claimed = Claimed {
            claim: std::sync::Arc::new(serde_json::from_value(claim).unwrap()),
            volume: None,
        };
        for (mode, applied, expected) in [
            ("ReadWriteMany", Some(1), Some(2)),
            ("ReadWriteMany", None, Some(2)),
            ("ReadWriteMany", Some(2), None),
            ("ReadWriteMany", Some(3), None),
            ("ReadWriteOnce", Some(1), None),
        ] {
            let volume = Volume {
                claimed: Some(claimed.clone()),
                access_modes: vec![mode.into()],
                ..Volume::default()
            };
            assert_eq!(
                missed_size(&volume, applied),
                expected,
                "{mode} {applied:?}"
            );
        }
    }
}
