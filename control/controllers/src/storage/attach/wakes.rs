//! Which nodes a change concerns.

use std::sync::Arc;

use caravel_api::storage::claims_of;
use caravel_api::{Kind, ObjectName};
use caravel_store::{Entry, Snapshot};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};

use crate::controller::{Changed, Wake, itself, on};
use crate::storage::binding;

pub(super) const ALL: &[Wake] = &[
    on::<Pod>(of_pod),
    on::<Node>(of_node),
    on::<VolumeAttachment>(of_attachment),
    on::<PersistentVolumeClaim>(of_claim),
    on::<CSIDriver>(|changed| {
        let nodes = changed.cluster.list(&Node::row().prefix(None));
        nodes.map(|it| it.key.object()).collect()
    }),
];

/// `facts` before and after differ, or the object is new or gone.
fn differs<K: Kind, T: PartialEq>(changed: &Changed<'_>, facts: impl Fn(&K) -> T) -> bool {
    let of = |entry: &Arc<Entry>| entry.decode::<K>().ok().map(|it| facts(&it));
    changed.deleted || changed.previous.and_then(of) != of(changed.entry)
}

fn of_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    let pod = changed.meta().node.as_ref();
    let pod = pod.and_then(|_| changed.entry.decode::<Pod>().ok());
    let facts = |it: &Pod| (node_of(it), caravel_pod::status::is_terminal(it));
    let pod = pod.filter(|it| claims_of(it).next().is_some() && differs(changed, facts));
    Vec::from_iter(pod.and_then(|it| node_of(&it)))
}

fn node_of(pod: &Pod) -> Option<ObjectName> {
    Some(ObjectName::cluster(pod.spec.as_ref()?.node_name.as_ref()?))
}

fn of_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    let facts = |it: &Node| {
        let volumes = it.status.as_ref();
        let volumes = volumes.map(|it| (it.volumes_attached.clone(), it.volumes_in_use.clone()));
        let is_ready = caravel_net::node::is_ready(it);
        (volumes, is_ready, super::is_out_of_service(it))
    };
    match differs(changed, facts) {
        true => itself(changed),
        false => Vec::new(),
    }
}

/// Its own node and, once it is gone, those that wait for its volume.
fn of_attachment(changed: &Changed<'_>) -> Vec<ObjectName> {
    let Ok(it) = changed.entry.decode::<VolumeAttachment>() else {
        return Vec::new();
    };
    let claim = || {
        let name = ObjectName::cluster(it.spec.source.persistent_volume_name.as_ref()?);
        let volume = changed.cluster.get::<PersistentVolume>(&name).ok()??;
        let claim = volume.spec.as_ref()?.claim_ref.clone()?;
        Some(ObjectName::new(claim.namespace?, claim.name?))
    };
    let mut nodes = vec![ObjectName::cluster(&it.spec.node_name)];
    if let Some(claim) = changed.deleted.then(claim).flatten() {
        nodes.extend(users(changed.cluster, &claim));
    }
    nodes
}

/// A pod with `nodeName` may be older than its claim's binding.
fn of_claim(changed: &Changed<'_>) -> Vec<ObjectName> {
    let volume = super::bound_volume(changed.cluster, &changed.name());
    let is_csi = (volume.iter().flatten().flat_map(|it| &it.spec)).any(|it| it.csi.is_some());
    match is_csi && changed.previous.is_some() && differs(changed, binding::is_bound) {
        true => users(changed.cluster, &changed.name()),
        false => Vec::new(),
    }
}

fn users(cluster: &Snapshot, claim: &ObjectName) -> Vec<ObjectName> {
    let pods = cluster.all::<Pod>(Some(&claim.namespace)).flatten();
    let pods = pods.filter(|pod| claims_of(pod).any(|it| it == claim.name));
    pods.filter_map(|it| node_of(&it)).collect()
}
