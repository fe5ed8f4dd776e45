//! The node's part of attaching a volume. The node first adds the volume to `volumesInUse` in its
//! Node's status. It mounts the volume only if one version of the Node lists the volume in both
//! `volumesInUse` and `volumesAttached`. The attach/detach controller removes a volume from
//! `volumesAttached` before detaching it, so a mount cannot race with a detach.
//!
//! `Csi` is the node's manager of CSI volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use caravel_api::csi::{attachment_name, split_unique_name};
use caravel_node_state::api::code;
use caravel_pod::shared_fs::DRIVER as SHARED_FS_DRIVER;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::client::TIMEOUT;
use super::error::CsiError;
use super::{Csi, VolumeUse};

const FIRST_POLL: Duration = Duration::from_millis(50);
const MAX_POLL: Duration = Duration::from_secs(2);
const MAX_CONFLICTS: usize = 8;
/// An annotation that is written only to give the Node a new `resourceVersion`. Its value is the
/// previous `resourceVersion`.
const CONFIRMED_ANNOTATION: &str = "caravel.io/volumes-confirmed";

/// Writes the volumes that this node's pods use to the Node's `volumesInUse`, and returns the
/// updated Node.
pub(super) async fn report_in_use(csi: &Csi) -> Result<Node, CsiError> {
    let _guard = csi.writing_in_use.lock().await;
    let nodes = caravel_client::Api::<Node>::all(csi.api.client());
    let name = &csi.settings.node_name;
    let params = PatchParams::default();
    let mut conflicts = 0;
    loop {
        let node = csi.api.request(nodes.get(name)).await?;
        let body = in_use_patch(&node, &csi.in_use());
        let patch = Patch::Merge(&body);
        match csi
            .api
            .request(nodes.patch_status(name, &params, &patch))
            .await
        {
            Err(error) if code(&error) == Some(409) && conflicts < MAX_CONFLICTS => conflicts += 1,
            written => return Ok(written?),
        }
    }
}

/// Builds the patch that sets `volumesInUse` to `in_use`.
///
/// An earlier patch that timed out may still reach the server, and must not remove a volume that is
/// in use again. That patch fails its precondition only if this one changes the Node. So if the
/// list is unchanged, this patch changes [`CONFIRMED_ANNOTATION`] instead. This is done only if the
/// list has a volume of the built-in driver `caravel.io/shared-fs`.
fn in_use_patch(node: &Node, in_use: &BTreeSet<String>) -> Value {
    let version = &node.metadata.resource_version;
    let mut patch =
        json!({"metadata": {"resourceVersion": version}, "status": {"volumesInUse": in_use}});
    let is_shared = |name: &String| {
        split_unique_name(name).is_some_and(|(driver, _)| driver == SHARED_FS_DRIVER)
    };
    if in_use.iter().any(is_shared) && listed_in_use(node) == *in_use {
        patch["metadata"]["annotations"] = json!({CONFIRMED_ANNOTATION: version});
    }
    patch
}

fn listed_in_use(node: &Node) -> BTreeSet<String> {
    let lists = node.status.iter().flat_map(|status| &status.volumes_in_use);
    lists.flatten().cloned().collect()
}

/// Rewrites the Node's `volumesInUse` if it differs from the volumes that the pods use.
pub(super) async fn repair_in_use(csi: &Csi, node: &Node) {
    if listed_in_use(node) != csi.in_use()
        && let Err(error) = report_in_use(csi).await
    {
        tracing::warn!(%error, "volumesInUse not written");
    }
}

/// Waits until the volume is attached. Fails on a timeout, on shutdown, or if the pod with this UID
/// is being deleted.
pub(super) async fn wait(csi: &Csi, uid: &str, volume_use: &VolumeUse) -> Result<(), CsiError> {
    let name = volume_use.unique_name();
    let deadline = Instant::now() + TIMEOUT;
    let mut pause = FIRST_POLL;
    let nodes = caravel_client::Api::<Node>::all(csi.api.client());
    let mut node = report_in_use(csi).await?;
    loop {
        let status = node.status.unwrap_or_default();
        if status
            .volumes_attached
            .iter()
            .flatten()
            .any(|attached| attached.name == name)
            && status
                .volumes_in_use
                .iter()
                .flatten()
                .any(|in_use| *in_use == name)
        {
            return Ok(());
        }
        let pod = csi.pods.by_uid(uid);
        let is_deleted = pod.is_some_and(|view| view.pod.metadata.deletion_timestamp.is_some());
        if is_deleted || Instant::now() > deadline || csi.health.borrow().is_shutting_down() {
            return Err(CsiError::NotAttached);
        }
        tokio::time::sleep(pause).await;
        pause = MAX_POLL.min(pause * 3 / 2);
        let read = csi.api.request(nodes.get(&csi.settings.node_name)).await;
        node = read?;
    }
}

/// Returns the metadata that the driver's controller passes to its node plugin, such as the
/// device's path.
pub(super) async fn publish_context(
    csi: &Csi,
    volume_use: &VolumeUse,
) -> Result<BTreeMap<String, String>, CsiError> {
    // `attached` is false for a volume that needs no attaching, and so has no VolumeAttachment.
    if !volume_use.attached {
        return Ok(BTreeMap::new());
    }
    let name = attachment_name(
        &volume_use.driver,
        &volume_use.handle,
        &csi.settings.node_name,
    );
    let attachments = caravel_client::Api::<VolumeAttachment>::all(csi.api.client());
    let found = csi.api.request(attachments.get(&name)).await;
    let found = found.map_err(|error| CsiError::read("VolumeAttachment", &name, error))?;
    let is_terminating = found.metadata.deletion_timestamp.is_some();
    match found.status {
        Some(status) if status.attached && !is_terminating => {
            Ok(status.attachment_metadata.unwrap_or_default())
        }
        _ => Err(CsiError::AttachmentNotReady(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_patch_has_a_precondition_and_always_changes_a_node_with_a_shared_volume() {
        for (driver, confirmed) in [(SHARED_FS_DRIVER, Some("7")), ("csi.example.com", None)] {
            let name = caravel_api::csi::unique_name(driver, "a");
            let node =
                json!({"metadata": {"resourceVersion": "7"}, "status": {"volumesInUse": [name]}});
            let node: Node = serde_json::from_value(node).unwrap();
            let removal = in_use_patch(&node, &BTreeSet::new());
            assert_eq!(removal["metadata"], json!({"resourceVersion": "7"}));
            let repeated = in_use_patch(&node, &listed_in_use(&node));
            assert_eq!(
                repeated["metadata"]["annotations"][CONFIRMED_ANNOTATION].as_str(),
                confirmed
            );
        }
    }
}
