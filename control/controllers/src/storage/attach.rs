//! Attaches CSI volumes to the nodes whose pods need them, by creating and deleting the
//! VolumeAttachments that the driver's attacher acts on.
//!
//! Follows `pkg/controller/volume/attachdetach`. Each reconcile handles one node. There is only one
//! worker, because concurrent reconciles of two nodes could both find a volume unattached, and both
//! attach it.
//!
//! A *shared volume* is a directory on a network file system, from Caravel's built-in `shared-fs`
//! driver.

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

/// A volume's *unique name* is the one in a node's status: `kubernetes.io/csi/<driver>^<handle>`.
/// Several PersistentVolumes may have the same one.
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

struct WantedAttachment {
    volume: Arc<PersistentVolume>,
    source: CSIPersistentVolumeSource,
    pods: Vec<ObjectReference>,
}

/// The node that is being reconciled, as the snapshot shows it.
struct NodeState<'a> {
    name: &'a str,
    /// This is `None` if the Node was deleted.
    node: Option<&'a Node>,
    /// The node's VolumeAttachments, by their names (`csi-<hash>`). An `id` below is such a name.
    attachments: BTreeMap<String, Arc<VolumeAttachment>>,
    /// The node's stored `status.volumesAttached`.
    old_attached: Vec<AttachedVolume>,
}

/// The changes that a reconcile has decided on so far.
struct Changes {
    /// `Plan::again` requeues the node at the given time.
    plan: Plan,
    /// The node's new `status.volumesAttached`.
    new_attached: Vec<AttachedVolume>,
    writes: Vec<Action>,
    events: Vec<Action>,
}

impl Changes {
    /// Lists a volume in the node's status as attached.
    fn report_attached(&mut self, name: String) {
        let device_path = String::new();
        self.new_attached.push(AttachedVolume { name, device_path });
    }
}

/// Reconciles a node in four steps:
///
/// 1. [`add_wanted`] collects the attachments that the node's pods need.
/// 2. [`detach_unwanted`] deletes the other VolumeAttachments, as far as that is safe.
/// 3. [`attach_wanted`] creates the missing ones.
/// 4. The node's `status.volumesAttached` is written. Steps 2 and 3 rebuild its CSI entries, by
///    calling `Changes::report_attached` for each volume that stays attached.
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
    // A deleted Node wants no attachments, even if pods are still bound to it.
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
    let old_attached = status.and_then(|status| status.volumes_attached.clone());
    let old_attached = old_attached.unwrap_or_default();
    // The new list starts with only the entries that are not CSI volumes.
    let mut new_attached = old_attached.clone();
    new_attached.retain(|volume| split_unique_name(&volume.name).is_none());
    let state = NodeState {
        name,
        node: node.as_deref(),
        attachments,
        old_attached,
    };
    let mut changes = Changes {
        plan,
        new_attached,
        writes: Vec::new(),
        events: Vec::new(),
    };
    detach_unwanted(cluster, context, &state, &wanted, may_detach, &mut changes);
    attach_wanted(cluster, context, &state, &wanted, &mut changes);
    let Changes {
        mut plan,
        mut new_attached,
        writes,
        events,
    } = changes;

    // The node's status is written first. If the node has begun to use a volume since it was read,
    // this write fails with a conflict, and the deletions after it are not sent.
    new_attached.sort_by(|a, b| a.name.cmp(&b.name));
    if let Some(node) = &node
        && new_attached != state.old_attached
    {
        let mut node = Node::clone(node);
        node.status.get_or_insert_default().volumes_attached = Some(new_attached);
        plan.push(Action::update_status(&node));
    }
    plan.actions.extend(events);
    // Each of these writes is for another volume, so its failure must not stop the others.
    plan.isolate_each(writes);
    Ok(plan)
}

/// Detaches the volumes that no pod needs, unless the node may still have them mounted.
///
/// A pod can opt in to being stopped by its node once the node cannot renew its Lease in time. The
/// volumes of pods that are known to have stopped this way are *fenced*. The first matching row
/// applies:
///
/// ```text
/// the node exists, and does not use the volume          detach at once
/// the volume is fenced, or the node is out of service   detach at once
/// the node is Ready, or the volume is a shared one      wait
/// the node is not Ready, or was deleted                 detach after FORCE_AFTER
/// ```
fn detach_unwanted(
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
    state: &NodeState<'_>,
    wanted: &BTreeMap<String, WantedAttachment>,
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
    // `in_use` maps the `id` of each volume that the node reports as in use to its unique name.
    let in_use =
        BTreeMap::from_iter(in_use.filter_map(|unique| Some((attachment_of(unique)?, unique))));
    // The leader lists the fenced volumes in an annotation of the node's Lease, the *revocation*.
    let fenced = crate::node::revocation::of_silent_node(cluster, name).unwrap_or_default();
    for (id, attachment) in attachments
        .iter()
        .filter(|(id, _)| !wanted.contains_key(*id))
    {
        if attachment.metadata.deletion_timestamp.is_some() || !is_ours(id, attachment) {
            continue;
        }
        if !may_detach {
            // An undecodable pod may need the volume, so keep its entry in the node's status.
            let known = state
                .old_attached
                .iter()
                .find(|volume| attachment_of(&volume.name).as_ref() == Some(id));
            if let Some(volume) = known
                && is_attached(attachment)
            {
                changes.report_attached(volume.name.clone());
            }
            continue;
        }
        let volume = attachment.spec.source.persistent_volume_name.as_ref();
        let is_fenced = volume.is_some_and(|volume| fenced.volumes.contains(volume));
        // A deleted Node reports nothing, so any of its volumes may still be mounted.
        let may_be_mounted = (node.is_none() || in_use.contains_key(id))
            && !is_fenced
            && !node.is_some_and(is_out_of_service);
        // A shared volume is never detached after a timeout. Detaching does not cut off the old
        // node's access to the file system, so two nodes could then write to the volume.
        let may_time_out = attachment.spec.attacher != shared_fs::DRIVER;
        let mut has_timed_out = false;
        if may_be_mounted && may_time_out && !node.is_some_and(caravel_net::node::is_ready) {
            // A timer runs as long as each reconcile lists it, and `timer_elapsed` says how long
            // it has run. After `FORCE_AFTER`, the volume is detached by force.
            changes.plan.running_timers.insert(id.clone());
            changes
                .plan
                .again(time::after(context.now, RECHECK_SECONDS));
            let waited = context.last.timer_elapsed.get(id);
            has_timed_out = waited.is_some_and(|waited| *waited >= FORCE_AFTER);
        }
        // Detach the volume, or else keep it listed in the node's status while the node uses it.
        if !may_be_mounted || has_timed_out {
            changes.writes.push(Action::delete(&**attachment));
        } else if let Some(unique) = in_use.get(id)
            && is_attached(attachment)
        {
            changes.report_attached((*unique).clone());
        }
    }
}

/// Attaches the volumes that pods need, and reports the result to those pods.
fn attach_wanted(
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
    state: &NodeState<'_>,
    wanted: &BTreeMap<String, WantedAttachment>,
    changes: &mut Changes,
) {
    for (id, attachment) in wanted {
        let Some(notice) = attach(cluster, context, state, id, attachment, changes) else {
            continue;
        };
        for pod in &attachment.pods {
            let pod = pod.clone();
            let event = match notice.clone() {
                Notice::Attached(text) => {
                    EventRecord::normal(pod, IDENTITY, "SuccessfulAttachVolume", text)
                }
                Notice::Failed(text) => {
                    EventRecord::warning(pod, IDENTITY, "FailedAttachVolume", text)
                }
            };
            changes.events.push(Action::Emit(event));
        }
    }
}

/// The message of an Event for the pods that need a volume.
#[derive(Clone)]
enum Notice {
    Attached(String),
    Failed(String),
}

/// Takes the next step towards one attachment. Returns a notice if its pods should get an Event.
fn attach(
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
    state: &NodeState<'_>,
    id: &str,
    wanted: &WantedAttachment,
    changes: &mut Changes,
) -> Option<Notice> {
    let volume = wanted.volume.metadata.name();
    let Some(existing) = state.attachments.get(id) else {
        if is_attached_elsewhere(cluster, wanted) {
            changes
                .plan
                .again(time::after(context.now, RECHECK_SECONDS));
            return Some(Notice::Failed(format!(
                "Multi-Attach error for volume {volume:?} Volume is already exclusively attached to one node and can't be attached to another"
            )));
        }
        let attachment = new_attachment(id, wanted, state.name);
        changes.writes.push(Action::create(&attachment));
        return None;
    };
    if is_attached(existing) {
        let unique = unique_name(&wanted.source.driver, &wanted.source.volume_handle);
        let was_reported = state.old_attached.iter().any(|old| old.name == unique);
        changes.report_attached(unique);
        if was_reported {
            return None;
        }
        return Some(Notice::Attached(format!(
            "AttachVolume.Attach succeeded for volume {volume:?} "
        )));
    }
    // A shared volume has no CSI attacher, so this controller marks it as attached. Its
    // VolumeAttachment serves only as a lock against other nodes.
    if wanted.source.driver == shared_fs::DRIVER && existing.metadata.deletion_timestamp.is_none() {
        let mut attached = VolumeAttachment::clone(existing);
        attached.status.get_or_insert_default().attached = true;
        changes.writes.push(Action::update_status(&attached));
        return None;
    }
    // The attacher has not finished or has failed, or the attachment is being deleted. Only a
    // failure gets an Event.
    let error = existing.status.as_ref()?.attach_error.as_ref()?;
    let message = error.message.as_ref()?;
    Some(Notice::Failed(format!(
        "AttachVolume.Attach failed for volume {volume:?} : {message}"
    )))
}

/// Adds the volumes that the pod in `entry` needs to `wanted`, keyed by the VolumeAttachment's
/// name.
fn add_wanted(
    cluster: &Cluster,
    node: &str,
    entry: &Arc<Entry>,
    wanted: &mut BTreeMap<String, WantedAttachment>,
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
        // A shared volume needs an attachment only if one node must have it exclusively.
        let is_required = if source.driver == shared_fs::DRIVER {
            volume.spec.as_ref().is_some_and(shared_fs::is_exclusive)
        } else {
            driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
        };
        if is_required {
            let id = attachment_name(&source.driver, &source.volume_handle, node);
            let pods = Vec::new();
            let new = WantedAttachment {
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

/// Whether this controller created the VolumeAttachment, judging by the name `csi-<hash>`. Other
/// clients may create some for their own purposes.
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
fn is_attached_elsewhere(cluster: &Cluster, wanted: &WantedAttachment) -> bool {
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
    // Both searches yield only candidate nodes. A node counts if its VolumeAttachment still exists.
    let mut nodes = by_volumes.chain(by_status.map(|node| &node.meta.name));
    nodes.any(|node| {
        let key = VolumeAttachment::resource_type().key("", &attachment_name(driver, handle, node));
        cluster.entry(&key).is_some()
    })
}

fn new_attachment(name: &str, wanted: &WantedAttachment, node: &str) -> VolumeAttachment {
    let mut attachment = VolumeAttachment::default();
    attachment.metadata.name = Some(name.to_owned());
    attachment.spec.attacher.clone_from(&wanted.source.driver);
    attachment.spec.node_name = node.to_owned();
    attachment.spec.source.persistent_volume_name = wanted.volume.metadata.name.clone();
    attachment
}
