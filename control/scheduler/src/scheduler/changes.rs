//! Applies watch events to the scheduler's state, and requeues the unschedulable pods that they can
//! help.
//!
//! An unschedulable pod waits in `parked` until a change can help it. A pod is *placed* if the
//! cache counts it on a node, because it is bound or is being bound.

use std::sync::Arc;

use caravel_api::{Kind, ObjectName, kinds};
use caravel_codec::splice;
use caravel_controllers::devices::claims;
use caravel_controllers::query::mentions;
use caravel_controllers::storage::indexes::claim_name;
use caravel_pod::status::is_terminal;
use caravel_store::{Entry, Snapshot};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::{CSINode, CSIStorageCapacity, VolumeAttachment};
use tokio::time::Instant;

use super::Scheduler;
use crate::cache::cluster::{Change, Cluster};
use crate::cache::peers;
use crate::cache::pod::{self, PodView};
use crate::cache::pod_info::PodInfo;

impl Scheduler {
    /// Handles a change of any watched object but a Namespace. If that panics, the object gets the
    /// blame, and the quarantine then holds back its changes for a while.
    pub fn changed(
        &mut self,
        entry: &Arc<Entry>,
        deleted: bool,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        if self.quarantine.hold_back(entry, deleted, now) {
            return;
        }
        self.blame(entry.key.clone(), |scheduler| {
            #[cfg(test)]
            crate::engine::quarantine::inject_panic("change", &entry.key.object());
            let resource_type = kinds::by_key(&entry.key);
            match resource_type.map(|found| (found.group.as_str(), found.kind.as_str())) {
                Some((_, "Pod")) => scheduler.pod_changed(entry, deleted, snapshot, now),
                Some((_, "Node")) => scheduler.node_changed(entry, deleted, now),
                Some(("resource.k8s.io", _)) => {
                    scheduler.devices_changed(entry, deleted, snapshot, now)
                }
                _ => scheduler.storage_changed(entry, snapshot, now),
            }
        });
    }

    /// Handles a change of a PersistentVolumeClaim, a PersistentVolume, a StorageClass or a CSI
    /// object.
    pub fn storage_changed(&mut self, entry: &Arc<Entry>, snapshot: &Snapshot, now: Instant) {
        let changed_claim = is_of_kind::<PersistentVolumeClaim>(entry).then(|| entry.key.object());
        self.requeue(Change::Storage(changed_claim.as_ref()), now);
        let is_unrelated_to_binding = is_of_kind::<VolumeAttachment>(entry)
            || is_of_kind::<CSINode>(entry)
            || is_of_kind::<CSIStorageCapacity>(entry);
        if !is_unrelated_to_binding {
            let affected_claim = changed_claim.or_else(|| claim_of_volume(entry));
            self.recheck_reservations(entry, affected_claim, snapshot, now);
        }
    }

    /// A pod with a *reservation* has been assigned a node, and waits for its volumes to be bound.
    /// This checks the volumes of each such pod again, if the change of `entry` affects them.
    fn recheck_reservations(
        &mut self,
        entry: &Entry,
        affected_claim: Option<ObjectName>,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        let is_volume = is_of_kind::<PersistentVolume>(entry);
        for name in self.volume_waits.waiting() {
            // If the change names no claim, as for a StorageClass, any pod with a claim counts.
            let uses_claim = self
                .pending_pods
                .get(&name)
                .is_some_and(|view| view.uses_claim(affected_claim.as_ref()));
            let reservation = self.volume_waits.get(&name);
            let has_reserved_volume = is_volume
                && reservation
                    .is_some_and(|reservation| reservation.volumes.contains(&entry.meta.name));
            if uses_claim || has_reserved_volume {
                self.blame_panics_on(&name, |scheduler| {
                    scheduler.check_volumes(&name, snapshot, now)
                });
            }
        }
    }

    pub fn node_changed(&mut self, entry: &Arc<Entry>, deleted: bool, now: Instant) {
        let name = &entry.meta.name;
        if deleted {
            self.cluster.remove_node(name);
            for pod in self.volume_waits.waiting() {
                if self
                    .volume_waits
                    .get(&pod)
                    .is_some_and(|reservation| reservation.node == *name)
                {
                    self.fail_volume_binding(&pod, &format!("node {name:?} not found"), now);
                }
            }
            return self.requeue(Change::NodeRemoved(name), now);
        }
        let node = match entry.decode::<Node>() {
            Ok(node) => node,
            Err(error) => return tracing::error!(%error, "a node cannot be read"),
        };
        // `set_node` returns the previous state only if the change matters to scheduling.
        // `before.exists` is false if the Node object did not exist before.
        let previous = self.cluster.set_node(&node);
        if let Some(before) = &previous
            && let Some(after) = &self.cluster.node(name).cloned()
        {
            let change = if before.exists {
                Change::Node { before, after }
            } else {
                Change::NodeAdded(after)
            };
            self.requeue(change, now);
        }
    }

    /// Resolves the pods' namespace selectors again, after a namespace was created or relabelled.
    pub fn namespaces_changed(&mut self, snapshot: &Snapshot, now: Instant) {
        let pods: Vec<_> = self.selecting_namespaces.values().cloned().collect();
        for pod in pods {
            self.changed(&pod, false, snapshot, now);
        }
    }

    /// Applies a pod's change, according to the first of these cases that holds:
    ///
    /// 1. The pod is deleted or has terminated: it is forgotten.
    /// 2. The pod has a node: the cache counts it there (`pod_bound`).
    /// 3. The pod is terminating, belongs to another scheduler or is gated: it is not pending.
    /// 4. Otherwise the pod is pending, and is queued unless the fields that matter to scheduling
    ///    (its `PodView`) are unchanged.
    pub fn pod_changed(
        &mut self,
        entry: &Arc<Entry>,
        deleted: bool,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        let name = entry.key.object();
        // The pod is added to these two collections again below, if it still belongs in them.
        self.selecting_namespaces.remove(&name);
        self.pod_metrics.gated.remove(&name);
        if deleted {
            return self.pod_ended(&name, now);
        }
        // Two shortcuts recognize cases 2 and 3 without the cost of decoding the pod.
        if let Some(info) = self.info_without_decoding(&name, entry) {
            return self.pod_bound(&name, info, now);
        }
        if self.awaits_another_scheduler(entry) {
            return self.remove_pending(&name, now);
        }
        let pod = match entry.decode::<Pod>() {
            Ok(pod) => pod,
            Err(error) => return tracing::error!(%error, "a pod cannot be read"),
        };
        if is_terminal(&pod) {
            return self.pod_ended(&name, now);
        }
        let mut view = PodView::read(&pod);
        if view.pod_affinity.selects_namespaces_by_label() {
            self.selecting_namespaces
                .insert(name.clone(), entry.clone());
        }
        view.info
            .resolve_namespaces(|selector| peers::namespaces(selector, snapshot));
        if view.node.is_some() {
            return self.pod_bound(&name, view.info, now);
        }
        if view.terminating || self.config.profile(&pod).is_none() {
            return self.remove_pending(&name, now);
        }
        // A pod is gated while it has scheduling gates, or its ResourceClaims are yet to be
        // generated. The end of either wait changes the pod, so this function then runs again.
        if !pod::needs_node(&pod) || claims::awaits_claims(&pod) {
            self.pod_metrics.gated.insert(name.clone());
            return self.remove_pending(&name, now);
        }
        match (self.pending_pods.get(&name), pod::nominated_node(&pod)) {
            // Nothing that scheduling depends on has changed.
            (Some(old), _) if **old == view => return,
            // The pod is new to this scheduler, so an earlier leader nominated the node. Copy the
            // nomination into the cache, which is its source of truth from now on.
            (None, Some(node)) => self.cluster.nominate(&view, node),
            _ => {}
        }
        let uses_extenders = self.config.extenders_of(&pod).next().is_some();
        self.queue
            .add(&name, view.priority, view.created, uses_extenders, now);
        self.pod_metrics.queued(&name);
        self.pending_pods.insert(name, Box::new(view));
    }

    /// The fast path for a placed pod whose binding, status or labels have changed: returns its
    /// updated cache entry without decoding the pod. Returns `None` if the pod must be decoded.
    fn info_without_decoding(&self, name: &ObjectName, entry: &Entry) -> Option<PodInfo> {
        let meta = &entry.meta;
        let before = self.cluster.placed_pod(name)?;
        // Generation 1 shows that the spec has never changed, so the pod is not being resized.
        // `mentions` searches the pod's JSON text.
        let is_same = meta.generation == 1
            && meta.uid.as_str() == before.uid
            && meta.node.as_deref() == before.node.as_deref()
            && meta.is_terminating() == before.terminating
            && !before.pod_affinity.selects_namespaces_by_label()
            && !mentions::terminal_phase(entry);
        if !is_same {
            return None;
        }
        let mut info = PodInfo::clone(before);
        if *meta.labels != *info.labels {
            info.labels = Arc::new((*meta.labels).clone());
        }
        Some(info)
    }

    /// Whether an unbound pod belongs to another scheduler, judged from its JSON without decoding
    /// it. Returns false if in doubt.
    fn awaits_another_scheduler(&self, entry: &Entry) -> bool {
        // If the default scheduler's name appears anywhere in the JSON, the pod is probably for
        // this scheduler. Leave the decision to the caller, which decodes the pod.
        if entry.meta.node.is_some() || mentions::word(entry, pod::SCHEDULER) {
            return false;
        }
        let name = splice::find(&entry.json, &["spec", "schedulerName"]);
        let name = name.and_then(|json| serde_json::from_slice::<&str>(json).ok());
        name.is_some_and(|name| {
            self.config
                .profiles
                .iter()
                .all(|profile| profile.name != name)
        })
    }

    /// Forgets a pod that is deleted or has terminated.
    fn pod_ended(&mut self, name: &ObjectName, now: Instant) {
        self.update_cached_pod(name, now, |cluster| cluster.remove_pod(name));
        self.remove_pending(name, now);
    }

    fn pod_bound(&mut self, name: &ObjectName, info: PodInfo, now: Instant) {
        self.pod_metrics.bound(name);
        self.update_cached_pod(name, now, |cluster| cluster.set_pod(info));
        self.remove_pending(name, now);
    }

    /// Forgets the pod as a pending pod, and frees what was held for it.
    fn remove_pending(&mut self, name: &ObjectName, now: Instant) {
        if self.pending_pods.remove(name).is_some() {
            self.queue.remove(name);
            self.pod_metrics.forget(name);
            self.parked.remove(name);
            self.release(name, now);
            self.drop_nomination(name, now);
        }
    }

    /// Frees the node's resources, the volumes and the devices that are held for a pod that is not
    /// bound.
    pub(super) fn release(&mut self, name: &ObjectName, now: Instant) {
        // Existing volumes that were reserved for this pod may now suit a parked pod.
        let ended = self.volume_waits.end(name);
        if ended.is_some_and(|reservation| !reservation.volumes.is_empty()) {
            self.requeue(Change::Storage(None), now);
        }
        self.abandon_held_devices(name, now);
        self.update_cached_pod(name, now, |cluster| cluster.forget(name));
    }

    /// Removes the pod's nomination. That frees room on the nominated node, unless the pod is now
    /// placed there.
    pub(super) fn drop_nomination(&mut self, name: &ObjectName, now: Instant) {
        let Some(nominee) = self.cluster.forget_nomination(name) else {
            return;
        };
        if self
            .cluster
            .placed_pod(name)
            .is_none_or(|placed| placed.node != nominee.node)
        {
            self.requeue_for_pod(Some(&nominee), None, now);
        }
    }

    /// Applies `change` to the cache, and requeues the pods that can be helped by the arrival,
    /// update or removal of the pod `name`.
    pub(super) fn update_cached_pod(
        &mut self,
        name: &ObjectName,
        now: Instant,
        change: impl FnOnce(&mut Cluster),
    ) {
        let before = self.cluster.placed_pod(name).cloned();
        change(&mut self.cluster);
        let after = self.cluster.placed_pod(name).cloned();
        match (before.as_deref(), after.as_deref()) {
            // `change` has left the pod's cache entry alone.
            (Some(before), Some(after)) if std::ptr::eq(before, after) => {}
            // A change of node counts as a removal from one node and an arrival on another.
            (Some(before), Some(after)) if before.node != after.node => {
                self.requeue_for_pod(Some(before), None, now);
                self.requeue_for_pod(None, Some(after), now);
            }
            (before, after) => self.requeue_for_pod(before, after, now),
        }
    }

    fn requeue_for_pod(&mut self, before: Option<&PodInfo>, after: Option<&PodInfo>, now: Instant) {
        let Some(node) = before
            .or(after)
            .and_then(|pod| self.cluster.node(pod.node.as_ref()?))
        else {
            return;
        };
        let change = Change::Pod {
            node,
            before,
            after,
        };
        for name in self.parked.take_helped_by(change, &self.cluster) {
            self.queue.requeue(&name, metric_label(change), now);
        }
    }

    fn requeue(&mut self, change: Change<'_>, now: Instant) {
        for name in self.parked.take_helped_by(change, &self.cluster) {
            self.queue.requeue(&name, metric_label(change), now);
        }
    }
}

fn is_of_kind<K: Kind>(entry: &Entry) -> bool {
    K::resource_type().prefix(None).contains(&entry.key)
}

/// Returns the claim in the `claimRef` of `entry`, if `entry` is a PersistentVolume.
fn claim_of_volume(entry: &Arc<Entry>) -> Option<ObjectName> {
    if !is_of_kind::<PersistentVolume>(entry) {
        return None;
    }
    let volume = entry.decode::<PersistentVolume>().ok()?;
    claim_name(&volume)
}

fn metric_label(change: Change<'_>) -> &'static str {
    match change {
        Change::NodeAdded(_) => "NodeAdd",
        Change::NodeRemoved(_) => "NodeDelete",
        Change::Node { .. } => "NodeUpdate",
        Change::Pod { before: None, .. } => "AssignedPodAdd",
        Change::Pod { after: None, .. } => "AssignedPodDelete",
        Change::Pod { .. } => "AssignedPodUpdate",
        Change::Storage(_) => "StorageChange",
    }
}
