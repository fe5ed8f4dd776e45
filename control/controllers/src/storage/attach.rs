//! Attaches CSI volumes to the nodes whose pods need them, by creating and deleting the VolumeAttachments that the
//! driver's attacher acts on.
//!
//! Follows `pkg/controller/volume/attachdetach`. Each reconcile handles one node. There is only one
//! worker, because concurrent reconciles of two nodes could both find a volume unattached, and both
//! attach it.
//!
//! A volume's *unique name* is the one in a node's status: `kubernetes.io/csi/<driver>^<handle>`. A
//! *shared volume* is a directory on a network file system, from Caravel's built-in `shared-fs`
//! driver. A volume is *fenced* on a node if the node has stopped renewing its Lease and is known
//! to have stopped the pods that use the volume. A VolumeAttachment's name is called `id` below.

#[cfg(test)]
mod tests;
mod wakes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::csi::{attachment_name, split_unique_name, unique_name};
use caravel_api::storage::claims_of;
use caravel_api::{Kind, ObjectMetaExt, ObjectName, time};
use caravel_pod::shared_fs;
use caravel_store::{Entry, Index, Undecodable};
use k8s_openapi::api::core::v1::{
    AttachedVolume, CSIPersistentVolumeSource, Node, ObjectReference, PersistentVolume,
    PersistentVolumeClaim, Pod,
};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};

use super::binding;
use crate::cluster::{Cluster, decoded};
use crate::engine::controller::{Controller, ReconcileContext};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, reference};

const IDENTITY: &str = "attachdetach-controller";
/// If a NotReady node still reports a volume as in use although no pod needs it, the volume is
/// detached after this long, as in upstream.
const FORCE_AFTER: Duration = Duration::from_secs(360);
const RECHECK_SECONDS: i64 = 30;

pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume-attach-detach",
    identity: IDENTITY,
    workers: 1,
    // The changes of objects that enqueue a node.
    wakes: wakes::ALL,
    reconcile,
};

static ATTACHMENTS_BY_NODE: Index<VolumeAttachment> =
    Index::of_meta(|meta| Vec::from_iter(meta.node.clone()));

static ATTACHMENTS_BY_VOLUME: Index<VolumeAttachment> =
    Index::new(|attachment| Vec::from_iter(attachment.spec.source.persistent_volume_name.clone()));

/// Several PersistentVolumes may refer to the same volume of a driver.
static VOLUMES_BY_UNIQUE_NAME: Index<PersistentVolume> = Index::new(|volume| {
    Vec::from_iter(source(volume).map(|csi| unique_name(&csi.driver, &csi.volume_handle)))
});

static NODES_BY_UNIQUE_NAME: Index<Node> = Index::new(|node| {
    let status = node.status.iter();
    let in_use = status
        .clone()
        .flat_map(|status| &status.volumes_in_use)
        .flatten();
    let attached = status.flat_map(|status| &status.volumes_attached).flatten();
    in_use
        .chain(attached.map(|volume| &volume.name))
        .cloned()
        .collect()
});

fn source(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

struct DesiredAttachment {
    volume: Arc<PersistentVolume>,
    source: CSIPersistentVolumeSource,
    pods: Vec<ObjectReference>,
}

/// The node that is being reconciled, as the snapshot shows it.
struct NodeState<'a> {
    name: &'a str,
    /// This is `None` if the Node was deleted.
    node: Option<&'a Node>,
    /// The node's VolumeAttachments, by name.
    attachments: BTreeMap<String, Arc<VolumeAttachment>>,
    /// The node's stored `status.volumesAttached`.
    listed: Vec<AttachedVolume>,
}

/// The changes that a reconcile has decided on so far.
struct Changes {
    /// `Plan::again` requeues the node at the given time.
    plan: Plan,
    /// The node's new `status.volumesAttached`.
    listed: Vec<AttachedVolume>,
    writes: Vec<Action>,
    events: Vec<Action>,
}

impl Changes {
    /// Lists a volume in the node's status as attached.
    fn list(&mut self, name: String) {
        let device_path = String::new();
        self.listed.push(AttachedVolume { name, device_path });
    }
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let (name, mut plan) = (&key.name, Plan::nothing());
    let node = cluster.get::<Node>(key)?;
    let mut wanted = BTreeMap::new();
    // If a pod or one of its storage objects cannot be decoded, the pod might need any volume on
    // the node, so none is detached.
    let mut may_detach = true;
    for pod in crate::node::pods_on(cluster, name).filter(|_| node.is_some()) {
        if let Err(error) = add_wanted(cluster, name, pod, &mut wanted) {
            tracing::warn!(node = %name, %error, "not detaching volumes");
            may_detach = false;
            plan.again(time::after(context.now, RECHECK_SECONDS));
        }
    }
    let attachments =
        decoded::<VolumeAttachment, _>(cluster.lookup(&ATTACHMENTS_BY_NODE, None, name));
    let attachments = BTreeMap::from_iter(
        attachments.filter_map(|attachment| Some((attachment.metadata.name.clone()?, attachment))),
    );
    let status = node.as_ref().and_then(|node| node.status.as_ref());
    let before = status.and_then(|status| status.volumes_attached.clone());
    let before = before.unwrap_or_default();
    // `listed` becomes the node's `status.volumesAttached`. Its entries for CSI volumes are rebuilt below.
    let mut listed = before.clone();
    listed.retain(|volume| split_unique_name(&volume.name).is_none());
    let state = NodeState {
        name,
        node: node.as_deref(),
        attachments,
        listed: before,
    };
    let mut changes = Changes {
        plan,
        listed,
        writes: Vec::new(),
        events: Vec::new(),
    };
    detach_unwanted(cluster, context, &state, &wanted, may_detach, &mut changes);
    attach_wanted(cluster, context, &state, &wanted, &mut changes);
    let Changes {
        mut plan,
        mut listed,
        writes,
        events,
    } = changes;

    // The node's status is written first. If the node has begun to use a volume since it was read,
    // this write fails with a conflict, and the deletions after it are not sent.
    listed.sort_by(|a, b| a.name.cmp(&b.name));
    if let Some(node) = node.as_ref().filter(|_| listed != state.listed) {
        let mut node = Node::clone(node);
        node.status.get_or_insert_default().volumes_attached = Some(listed);
        plan.push(Action::update_status(&node));
    }
    plan.actions.extend(events.into_iter().chain(writes));
    Ok(plan)
}

/// Detaches the volumes that no pod needs, unless the node may still have them mounted.
fn detach_unwanted(
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
    state: &NodeState<'_>,
    wanted: &BTreeMap<String, DesiredAttachment>,
    may_detach: bool,
    changes: &mut Changes,
) {
    let (name, node, attachments) = (state.name, state.node, &state.attachments);
    let status = node.and_then(|node| node.status.as_ref());
    let attachment_of = |unique: &String| {
        split_unique_name(unique).map(|(driver, handle)| attachment_name(driver, handle, name))
    };
    let in_use = status
        .iter()
        .flat_map(|status| &status.volumes_in_use)
        .flatten();
    let in_use =
        BTreeMap::from_iter(in_use.filter_map(|unique| Some((attachment_of(unique)?, unique))));
    // `fenced.volumes` has the names of the PersistentVolumes that are fenced on this node.
    let fenced = crate::node::revocation::of_silent_node(cluster, name).unwrap_or_default();
    for (id, attachment) in attachments
        .iter()
        .filter(|entry| !wanted.contains_key(entry.0))
    {
        if attachment.metadata.deletion_timestamp.is_some() || !is_ours(id, attachment) {
            continue;
        }
        if !may_detach {
            let known = state
                .listed
                .iter()
                .find(|volume| attachment_of(&volume.name).as_ref() == Some(id));
            if let Some(volume) = known.filter(|_| is_attached(attachment)) {
                changes.list(volume.name.clone());
            }
            continue;
        }
        let volume = attachment.spec.source.persistent_volume_name.as_ref();
        let is_fenced = volume.is_some_and(|volume| fenced.volumes.contains(volume));
        // A volume is held while the node may have it mounted. A deleted Node reports nothing, so
        // all its volumes count as held.
        let is_held = (node.is_none() || in_use.contains_key(id))
            && !is_fenced
            && !node.is_some_and(is_out_of_service);
        // A shared volume is never detached after a timeout. Detaching does not cut off the old
        // node's access to the file system, so two nodes could then write to the volume.
        let may_time_out = attachment.spec.attacher != shared_fs::DRIVER;
        if is_held && may_time_out && !node.is_some_and(caravel_net::node::is_ready) {
            // Start or continue this attachment's timer, after which the volume is detached by
            // force.
            changes.plan.running_timers.insert(id.clone());
            changes
                .plan
                .again(time::after(context.now, RECHECK_SECONDS));
        }
        let waited = context.last.timer_elapsed.get(id);
        if !is_held
            || changes.plan.running_timers.contains(id)
                && waited.is_some_and(|waited| *waited >= FORCE_AFTER)
        {
            changes.writes.push(Action::delete(&**attachment));
        } else if let Some(unique) = in_use.get(id).filter(|_| is_attached(attachment)) {
            changes.list((*unique).clone());
        }
    }
}

/// Attaches the volumes that pods need, and reports the result to those pods.
fn attach_wanted(
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
    state: &NodeState<'_>,
    wanted: &BTreeMap<String, DesiredAttachment>,
    changes: &mut Changes,
) {
    for (id, desired) in wanted {
        let volume = desired.volume.metadata.name();
        let unique = unique_name(&desired.source.driver, &desired.source.volume_handle);
        let outcome = match state.attachments.get(id) {
            Some(attachment) if is_attached(attachment) => {
                let is_new = state.listed.iter().all(|volume| volume.name != unique);
                changes.list(unique);
                is_new.then(|| {
                    Ok(format!(
                        "AttachVolume.Attach succeeded for volume {volume:?} "
                    ))
                })
            }
            // A shared volume has no CSI attacher, so this controller marks it as attached. Its
            // VolumeAttachment serves only as a lock against other nodes.
            Some(attachment)
                if desired.source.driver == shared_fs::DRIVER
                    && attachment.metadata.deletion_timestamp.is_none() =>
            {
                let mut attached = VolumeAttachment::clone(attachment);
                attached.status.get_or_insert_default().attached = true;
                changes.writes.push(Action::update_status(&attached));
                None
            }
            Some(attachment) => {
                let status = attachment.status.as_ref();
                let error =
                    status.and_then(|status| status.attach_error.as_ref()?.message.as_ref());
                error.map(|message| {
                    Err(format!(
                        "AttachVolume.Attach failed for volume {volume:?} : {message}"
                    ))
                })
            }
            None if is_taken(cluster, desired) => {
                changes
                    .plan
                    .again(time::after(context.now, RECHECK_SECONDS));
                Some(Err(format!(
                    "Multi-Attach error for volume {volume:?} Volume is already exclusively attached to one node and can't be attached to another"
                )))
            }
            None => {
                changes
                    .writes
                    .push(Action::create(&attachment(id, desired, state.name)));
                None
            }
        };
        for (pod, outcome) in desired
            .pods
            .iter()
            .filter_map(|pod| Some((pod, outcome.clone()?)))
        {
            let pod = pod.clone();
            changes.events.push(Action::Emit(match outcome {
                Ok(text) => EventRecord::normal(pod, IDENTITY, "SuccessfulAttachVolume", text),
                Err(text) => EventRecord::warning(pod, IDENTITY, "FailedAttachVolume", text),
            }));
        }
    }
}

/// Adds the volumes that the pod in `entry` needs to `wanted`, keyed by the VolumeAttachment's
/// name.
fn add_wanted(
    cluster: &Cluster,
    node: &str,
    entry: &Arc<Entry>,
    wanted: &mut BTreeMap<String, DesiredAttachment>,
) -> Result<(), Undecodable> {
    let pod = entry.decode::<Pod>()?;
    for claim in claims_of(&pod).filter(|_| !caravel_pod::status::is_terminal(&pod)) {
        let claim = ObjectName::new(entry.meta.namespace.clone(), claim);
        let Some(volume) = bound_volume(cluster, &claim)? else {
            continue;
        };
        let Some(source) = source(&volume).cloned() else {
            continue;
        };
        let driver = cluster.get::<CSIDriver>(&ObjectName::cluster(&source.driver))?;
        let is_required = if source.driver == shared_fs::DRIVER {
            volume.spec.as_ref().is_some_and(shared_fs::is_exclusive)
        } else {
            driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
        };
        if is_required {
            let id = attachment_name(&source.driver, &source.volume_handle, node);
            let pods = Vec::new();
            let new = DesiredAttachment {
                volume,
                source,
                pods,
            };
            wanted.entry(id).or_insert(new).pods.push(reference(&*pod));
        }
    }
    Ok(())
}

fn bound_volume(
    cluster: &Cluster,
    claim: &ObjectName,
) -> Result<Option<Arc<PersistentVolume>>, Undecodable> {
    let Some(claim) = cluster.get::<PersistentVolumeClaim>(claim)? else {
        return Ok(None);
    };
    let name = ObjectName::cluster(binding::volume_of(&claim).unwrap_or_default());
    let owner = |volume: &PersistentVolume| volume.spec.as_ref()?.claim_ref.as_ref()?.uid.clone();
    let volume = cluster.get::<PersistentVolume>(&name)?;
    Ok(volume.filter(|volume| owner(volume) == claim.metadata.uid))
}

/// Whether this controller created the VolumeAttachment. Other clients may create some for their own purposes.
fn is_ours(name: &str, attachment: &VolumeAttachment) -> bool {
    name.strip_prefix("csi-")
        .is_some_and(|hash| hash.len() == 64)
        && attachment.spec.source.persistent_volume_name.is_some()
}

fn is_attached(attachment: &VolumeAttachment) -> bool {
    attachment.metadata.deletion_timestamp.is_none()
        && attachment
            .status
            .as_ref()
            .is_some_and(|status| status.attached)
}

/// Whether the node has the out-of-service taint. As in upstream, that is enough to detach its
/// volumes, although pod garbage collection also requires the node to be NotReady.
fn is_out_of_service(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
    taints.any(|taint| taint.key == "node.kubernetes.io/out-of-service")
}

/// Whether the volume allows only one node, and may still be attached to another. The volume counts
/// as attached until its VolumeAttachment is gone.
fn is_taken(cluster: &Cluster, wanted: &DesiredAttachment) -> bool {
    let mut modes = wanted
        .volume
        .spec
        .iter()
        .flat_map(|spec| &spec.access_modes)
        .flatten();
    if modes.any(|mode| mode.ends_with("Many")) {
        return false;
    }
    let driver = &wanted.source.driver;
    let handle = &wanted.source.volume_handle;
    let unique = unique_name(driver, handle);
    let by_volumes = cluster
        .lookup(&VOLUMES_BY_UNIQUE_NAME, None, &unique)
        .flat_map(|volume| cluster.lookup(&ATTACHMENTS_BY_VOLUME, None, &volume.meta.name))
        .filter_map(|attachment| attachment.meta.node.as_ref());
    // The PersistentVolume of an attachment may have been deleted, so the nodes' statuses are
    // searched too.
    let by_status = cluster.lookup(&NODES_BY_UNIQUE_NAME, None, &unique);
    let mut nodes = by_volumes.chain(by_status.map(|node| &node.meta.name));
    nodes.any(|node| {
        let key = VolumeAttachment::resource_type().key("", &attachment_name(driver, handle, node));
        cluster.entry(&key).is_some()
    })
}

fn attachment(name: &str, wanted: &DesiredAttachment, node: &str) -> VolumeAttachment {
    let mut attachment = VolumeAttachment::default();
    attachment.metadata.name = Some(name.to_owned());
    attachment.spec.attacher.clone_from(&wanted.source.driver);
    attachment.spec.node_name = node.to_owned();
    attachment.spec.source.persistent_volume_name = wanted.volume.metadata.name.clone();
    attachment
}
