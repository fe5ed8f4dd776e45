//! The event handlers (*wakes*) of the attach controller. Each returns the nodes to reconcile
//! because a change can affect their VolumeAttachments.

use caravel_api::ObjectName;
use caravel_api::storage::claims_of;
use caravel_store::Index;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};

use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Changed, Wake, itself, on};
use crate::query::mentions;
use crate::query::summary::{before_and_after, fields_changed};
use crate::storage::binding;
use crate::storage::indexes::{claim_name, pods_of};

pub(super) const ALL: &[Wake] = &[
    on::<Pod>(of_pod),
    on::<Node>(of_node),
    // The Lease of an unreachable node may get a *revocation*, which lists its pods that are known
    // to have stopped.
    on::<Lease>(crate::node::revocation::changed_node),
    on::<VolumeAttachment>(of_attachment),
    on::<PersistentVolumeClaim>(of_claim),
    on::<PersistentVolume>(of_volume),
    on::<CSIDriver>(of_driver),
];

/// Indexes volumes by their driver. `super::source` returns a volume's CSI source, if any.
static VOLUMES_BY_DRIVER: Index<PersistentVolume> =
    Index::new(|volume| Vec::from_iter(super::source(volume).map(|csi| csi.driver.clone())));

fn of_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    let Some(node) = &changed.meta().node else {
        return Vec::new();
    };
    let has_claims = |pod: &Pod| claims_of(pod).next().is_some();
    let fields = |pod: &Pod| {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
        (node, caravel_pod::status::is_terminal(pod))
    };
    // `mentions` only searches the pod's JSON text, which avoids decoding most pods.
    let matters = mentions::volume_claim(changed.entry)
        && changed
            .entry
            .decode::<Pod>()
            .is_ok_and(|pod| has_claims(&pod))
        && fields_changed(changed, fields);
    if matters {
        vec![ObjectName::cluster(node)]
    } else {
        Vec::new()
    }
}

fn of_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    let fields = |node: &Node| {
        let volumes = node.status.as_ref().map(|status| {
            (
                status.volumes_attached.clone(),
                status.volumes_in_use.clone(),
            )
        });
        let is_ready = caravel_net::node::is_ready(node);
        (volumes, is_ready, super::is_out_of_service(node))
    };
    if fields_changed(changed, fields) {
        // The key to reconcile is the Node's own name.
        itself(changed)
    } else {
        Vec::new()
    }
}

/// Returns the attachment's node and, once the attachment is deleted, the nodes that wait for its
/// volume.
fn of_attachment(changed: &Changed<'_>) -> Vec<ObjectName> {
    let Ok(attachment) = changed.entry.decode::<VolumeAttachment>() else {
        return Vec::new();
    };
    let mut nodes = vec![ObjectName::cluster(&attachment.spec.node_name)];
    if changed.deleted
        && let Some(name) = &attachment.spec.source.persistent_volume_name
        && let Ok(Some(volume)) = changed
            .cluster
            .get::<PersistentVolume>(&ObjectName::cluster(name))
    {
        nodes.extend(nodes_using_volume(changed.cluster, &volume));
    }
    nodes
}

/// Returns the nodes of a claim's pods when the claim's binding to a CSI volume changes. A pod with
/// `nodeName` can be on a node before its claim is bound.
fn of_claim(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] = before_and_after::<PersistentVolumeClaim>(changed)
        .map(|claim| binding::volume_of(&*claim?).map(ObjectName::cluster));
    let is_csi = |name: &ObjectName| {
        let volume = changed.cluster.get::<PersistentVolume>(name).ok().flatten();
        volume.is_some_and(|volume| super::source(&volume).is_some())
    };
    if before != after && before.iter().chain(&after).any(is_csi) {
        nodes_using_claim(changed.cluster, &changed.name())
    } else {
        Vec::new()
    }
}

fn of_volume(changed: &Changed<'_>) -> Vec<ObjectName> {
    let fields = |volume: &PersistentVolume| {
        let spec = volume.spec.as_ref()?;
        Some((spec.claim_ref.clone(), spec.access_modes.clone()))
    };
    if !fields_changed(changed, fields) {
        return Vec::new();
    }
    let volumes = before_and_after::<PersistentVolume>(changed)
        .into_iter()
        .flatten();
    volumes
        .flat_map(|volume| nodes_using_volume(changed.cluster, &volume))
        .collect()
}

/// Returns the nodes that use a driver's volumes when `attachRequired` changes. A missing CSIDriver
/// means that attaching is required.
fn of_driver(changed: &Changed<'_>) -> Vec<ObjectName> {
    let [before, after] = before_and_after::<CSIDriver>(changed)
        .map(|driver| driver.is_none_or(|driver| driver.spec.attach_required != Some(false)));
    if before == after {
        return Vec::new();
    }
    let volumes = changed
        .cluster
        .lookup(&VOLUMES_BY_DRIVER, None, &changed.meta().name);
    decoded::<PersistentVolume, _>(volumes)
        .flat_map(|volume| nodes_using_volume(changed.cluster, &volume))
        .collect()
}

fn nodes_using_volume(cluster: &Cluster, volume: &PersistentVolume) -> Vec<ObjectName> {
    let claim = super::source(volume).and_then(|_| claim_name(volume));
    claim.map_or_else(Vec::new, |claim| nodes_using_claim(cluster, &claim))
}

/// The nodes of the claim's pods.
fn nodes_using_claim(cluster: &Cluster, claim: &ObjectName) -> Vec<ObjectName> {
    let nodes = pods_of(cluster, claim).filter_map(|pod| pod.meta.node.as_ref());
    nodes.map(ObjectName::cluster).collect()
}
