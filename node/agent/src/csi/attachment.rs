//! The node's half of attaching: it lists a volume in `volumesInUse` before it mounts it, and mounts only what the same Node object
//! lists as attached. The controller removes a volume from that list before it detaches it, so neither overtakes the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use caravel_api::csi::attachment_name;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{Patch, PatchParams};
use tokio::time::Instant;

use super::Use;
use super::client::TIMEOUT;
use crate::context::NodeContext;
use crate::sources::api::told;

const FIRST_POLL: Duration = Duration::from_millis(50);
const MAX_POLL: Duration = Duration::from_secs(2);

pub(super) async fn report_in_use(context: &NodeContext) -> Result<Node, String> {
    let _turn = context.csi.writing_in_use.lock().await;
    let patch = serde_json::json!({"status": {"volumesInUse": context.csi.in_use()}});
    let nodes = caravel_client::Api::<Node>::all(context.api.client());
    let (params, patch) = (PatchParams::default(), Patch::Merge(&patch));
    let written = nodes.patch_status(&context.config.name, &params, &patch);
    context.api.request(written).await.map_err(|it| told(&it))
}

pub(super) async fn repair_in_use(context: &NodeContext, node: &Node) {
    let listed = node.status.iter().flat_map(|it| &it.volumes_in_use);
    if BTreeSet::from_iter(listed.flatten().cloned()) != context.csi.in_use()
        && let Err(error) = report_in_use(context).await
    {
        tracing::warn!(error, "volumesInUse not written");
    }
}

/// Waits until the recorded volume is attached, or its pod is deleted.
pub(super) async fn wait(context: &NodeContext, uid: &str, used: &Use) -> Result<(), String> {
    let (name, end, mut pause) = (used.unique_name(), Instant::now() + TIMEOUT, FIRST_POLL);
    let nodes = caravel_client::Api::<Node>::all(context.api.client());
    let mut node = report_in_use(context).await?;
    loop {
        let status = node.status.unwrap_or_default();
        if (status.volumes_attached.iter().flatten()).any(|it| it.name == name)
            && (status.volumes_in_use.iter().flatten()).any(|it| *it == name)
        {
            return Ok(());
        }
        let pod = context.pods.by_uid(uid);
        let is_deleted = pod.is_some_and(|it| it.pod.metadata.deletion_timestamp.is_some());
        if is_deleted || Instant::now() > end || context.health.borrow().is_shutting_down() {
            return Err("the volume is not attached to this node yet: check its VolumeAttachment, and that its driver is installed".into());
        }
        tokio::time::sleep(pause).await;
        pause = MAX_POLL.min(pause * 3 / 2);
        let read = context.api.request(nodes.get(&context.config.name)).await;
        node = read.map_err(|it| told(&it))?;
    }
}

/// What the driver's controller has left for its node plugin, such as the device's path.
pub(super) async fn publish_context(
    context: &NodeContext,
    used: &Use,
) -> Result<BTreeMap<String, String>, String> {
    if !used.attached {
        return Ok(BTreeMap::new());
    }
    let name = attachment_name(&used.driver, &used.handle, &context.config.name);
    let attachments = caravel_client::Api::<VolumeAttachment>::all(context.api.client());
    let found = context.api.request(attachments.get(&name)).await;
    let found = found.map_err(|it| format!("read VolumeAttachment {name}: {}", told(&it)))?;
    let status = found.status.filter(|it| it.attached);
    match status.filter(|_| found.metadata.deletion_timestamp.is_none()) {
        Some(status) => Ok(status.attachment_metadata.unwrap_or_default()),
        None => Err(format!("VolumeAttachment {name} is not attached")),
    }
}
