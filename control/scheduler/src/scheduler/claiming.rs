//! Tracks a pod's ResourceClaims from the choice of a node to the pod's binding: holds the devices,
//! writes the claims, and waits for their binding conditions.
//!
//! [`Grants`] are the claims of one pod, with the devices that were chosen for them. A chosen
//! device is *held*: in memory, it counts as allocated until the stored claim shows the allocation,
//! so that it is never chosen twice. To *release* a device means to write its claim without the
//! allocation. A pod goes through these stages:
//!
//! 1. `hold_devices` holds its devices. The pod may still be waiting for its volumes.
//! 2. `step_after_volumes` returns the asynchronous `Work` that writes the claims.
//! 3. `allocation_finished` gets the write's result. If the write had revision 17, the devices stay
//!    held until the watch reports a claim at revision 17 or later.
//! 4. The pod waits until the drivers report its devices as ready, through the claims' *binding
//!    conditions*. `bind_if_ready` then binds it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Kind, ObjectName, Revision, time};
use caravel_controllers::Action;
use caravel_controllers::devices::claims;
use caravel_controllers::engine::writes::action::name_of;
use caravel_registry::policy::extended_usage::backed_pod_uid;
use caravel_store::{Entry, Snapshot};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use tokio::time::Instant;

use super::Scheduler;
use crate::cache::pod::PodView;
use crate::decide::Refusal;
use crate::devices::grant::{Grants, unreserve};
use crate::devices::{PLUGIN, binding};
use crate::engine::held_pod::StoredPod;
use crate::engine::reporting;
use crate::engine::step::{AllocationOutcome, Work};
use crate::explain::explain;

#[derive(Default)]
pub struct DeviceWaits {
    /// Stage 1: the chosen devices of the pods that still wait for their volumes.
    chosen: HashMap<ObjectName, Grants>,
    /// Stages 1 and 2: the names of the claims whose devices are chosen, but not written yet.
    unwritten_claims: HashSet<ObjectName>,
    /// Stage 3: the allocations that were written, by the revision of the write. Their devices are
    /// held until the watch reaches that revision.
    written: BTreeMap<Revision, Vec<Grants>>,
    /// The newest revision of a claim that the watch has reported.
    watched_revision: Revision,
    /// Stage 2: the number of pods whose claims are being written.
    writes_in_flight: usize,
    /// Stage 4: the pods whose devices are not ready yet.
    unready: HashMap<ObjectName, UnreadyPod>,
}

/// A pod whose claims are allocated, and whose devices are not ready yet.
struct UnreadyPod {
    pod: StoredPod,
    node: String,
    claims: BTreeSet<String>,
    /// The profile's time limit for the devices to become ready.
    timeout: Duration,
    /// The time at which the pod stops waiting. `bind_if_ready` computes it.
    deadline: Instant,
}

impl UnreadyPod {
    /// Returns the time until the first claim that is not ready times out, or `None` if all claims
    /// are ready.
    fn shortest_wait(
        &self,
        pod_name: &ObjectName,
        snapshot: &Snapshot,
    ) -> Result<Option<Duration>, String> {
        let mut waits = Vec::new();
        for claim in &self.claims {
            let claim_name = ObjectName::new(pod_name.namespace.clone(), claim);
            let stored = match snapshot.get::<ResourceClaim>(&claim_name) {
                Ok(Some(stored)) if claims::is_reserved_for(&stored, self.pod.uid()) => stored,
                _ => return Err(format!("claim {claim} is no longer reserved for the pod")),
            };
            if let Some(wait) = binding::remaining_wait(&stored, self.timeout, time::now())? {
                waits.push(wait);
            }
        }
        Ok(waits.into_iter().min())
    }
}

impl DeviceWaits {
    pub fn is_unwritten(&self, claim: &ObjectName) -> bool {
        self.unwritten_claims.contains(claim)
    }

    pub fn next_due(&self) -> Option<Instant> {
        self.unready.values().map(|unready| unready.deadline).min()
    }
}

impl Scheduler {
    /// The number of pods whose claims are being written.
    pub fn claim_writes(&self) -> usize {
        self.device_waits.writes_in_flight
    }

    /// Stage 1: holds the devices that the filter has chosen for the pod on `node`.
    pub(super) fn hold_devices(&mut self, view: &PodView, node: &str) {
        let Some(grants) = view
            .devices
            .demand
            .as_ref()
            .and_then(|demand| demand.grants(node))
        else {
            return;
        };
        for allocation in grants.new_allocations() {
            self.cluster.devices.usage.add(allocation);
        }
        self.device_waits
            .unwritten_claims
            .extend(newly_allocated_claims(&grants));
        self.device_waits.chosen.insert(view.name.clone(), grants);
    }

    /// Stage 2: returns the step that follows once a pod has its volumes. That step writes the
    /// pod's ResourceClaims if it has any, and otherwise binds the pod.
    pub(super) fn step_after_volumes(&mut self, pod: &Pod, node: String) -> Work {
        let grants = self.device_waits.chosen.remove(&name_of(pod));
        // `extended_name` is the claim that the scheduler created for the pod's extended resources.
        if grants.is_none() && claims::extended_name(pod).is_none() {
            return Work::Bind(node);
        }
        self.device_waits.writes_in_flight += 1;
        Work::AllocateDevices(grants.unwrap_or(Grants {
            node,
            ..Grants::default()
        }))
    }

    /// Stage 3: handles the result of writing a pod's claims.
    pub(super) fn allocation_finished(
        &mut self,
        pod: &StoredPod,
        allocation_outcome: AllocationOutcome,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        let AllocationOutcome {
            grants,
            revision,
            result,
        } = allocation_outcome;
        let (name, node) = (pod.name(), grants.node.clone());
        self.device_waits.writes_in_flight -= 1;
        self.forget_unwritten_claims(&grants, now);
        // Even a failed step may have written some claims, so its devices stay held too.
        self.device_waits
            .written
            .entry(revision)
            .or_default()
            .push(grants);
        self.stop_holding_watched(now);
        if !self.is_still_pending(&name, pod) {
            return;
        }
        let claims = match result {
            Ok(claims) => claims,
            Err(why) => return self.fail(pod, &pre_bind_message(&why), now),
        };
        let timeout = self
            .config
            .profile(&pod.decode())
            .map(|profile| profile.args.binding_timeout);
        let unready = UnreadyPod {
            pod: pod.clone(),
            node: node.clone(),
            claims,
            timeout: timeout.unwrap_or_default(),
            deadline: now,
        };
        self.device_waits.unready.insert(name.clone(), unready);
        self.bind_if_ready(&name, snapshot, now);
        // If the check has neither bound nor failed the pod, an Event says that the pod waits.
        if self.device_waits.unready.contains_key(&name) {
            self.push_step(
                pod,
                Work::EmitEvent(Box::new(reporting::awaits_devices(&pod.decode(), &node))),
            );
        }
    }

    /// Stage 4: checks the binding conditions of a pod in `unready`. Binds the pod if its devices
    /// are ready, fails it on an error, and otherwise keeps it waiting.
    fn bind_if_ready(&mut self, name: &ObjectName, snapshot: &Snapshot, now: Instant) {
        let Some(mut unready) = self.device_waits.unready.remove(name) else {
            return;
        };
        match unready.shortest_wait(name, snapshot) {
            Ok(None) => self.push_step(&unready.pod, Work::Bind(unready.node)),
            Ok(Some(left)) => {
                unready.deadline = now + left;
                self.device_waits.unready.insert(name.clone(), unready);
            }
            Err(why) => self.fail(&unready.pod, &pre_bind_message(&why), now),
        }
    }

    pub(super) fn fail_overdue_device_waits(&mut self, now: Instant) {
        let late = self
            .device_waits
            .unready
            .values()
            .filter(|unready| unready.deadline <= now);
        for pod in late.map(|unready| unready.pod.clone()).collect::<Vec<_>>() {
            self.fail(&pod, &pre_bind_message("device binding timeout"), now);
        }
    }

    /// Stops holding the devices of a pod that will not be bound to its chosen node. This writes
    /// nothing. Devices whose claims are being written stay held until the write finishes.
    pub(super) fn abandon_held_devices(&mut self, name: &ObjectName, now: Instant) {
        self.device_waits.unready.remove(name);
        if let Some(grants) = self.device_waits.chosen.remove(name) {
            self.forget_unwritten_claims(&grants, now);
            self.stop_holding(&grants, now);
        }
    }

    /// Takes the claims out of `unwritten_claims`, and requeues the parked pods that share them.
    fn forget_unwritten_claims(&mut self, grants: &Grants, now: Instant) {
        for claim in newly_allocated_claims(grants) {
            self.device_waits.unwritten_claims.remove(&claim);
            self.requeue_if(now, |pod| pod.has_resource_claim(&claim));
        }
    }

    fn stop_holding(&mut self, grants: &Grants, now: Instant) {
        let usage = &mut self.cluster.devices.usage;
        let mut has_freed_any = false;
        for allocation in grants.new_allocations() {
            let has_freed_device = usage.remove(allocation);
            has_freed_any |= has_freed_device;
        }
        if has_freed_any {
            self.requeue_if(now, PodView::may_need_devices);
        }
    }

    /// Stops holding the devices whose writes the watch has reported. The stored claims account for
    /// them from now on.
    fn stop_holding_watched(&mut self, now: Instant) {
        while let Some(first) = self.device_waits.written.first_entry()
            && *first.key() <= self.device_waits.watched_revision
        {
            for grants in first.remove() {
                self.stop_holding(&grants, now);
            }
        }
    }

    /// Handles a change of a ResourceClaim, a ResourceSlice, a DeviceClass or a DeviceTaintRule.
    pub fn devices_changed(
        &mut self,
        entry: &Arc<Entry>,
        deleted: bool,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        if ResourceClaim::resource_type()
            .prefix(None)
            .contains(&entry.key)
        {
            return self.claim_changed(entry, deleted, snapshot, now);
        }
        if ResourceSlice::resource_type()
            .prefix(None)
            .contains(&entry.key)
        {
            let slice = entry.decode().ok().filter(|_| !deleted);
            self.cluster.devices.set_slice(&entry.meta.name, slice);
        }
        self.requeue_if(now, PodView::may_need_devices);
    }

    fn claim_changed(
        &mut self,
        entry: &Arc<Entry>,
        deleted: bool,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        let claim = match entry.decode::<ResourceClaim>() {
            Ok(claim) => claim,
            Err(error) => return tracing::error!(%error, "a resource claim cannot be read"),
        };
        let claim_name = entry.key.object();
        let allocation = claims::allocation(&claim).filter(|_| !deleted);
        let freed = self.cluster.devices.set_claim(&claim_name, allocation);
        // A freed device can help any pod that needs devices. Other changes help only the claim's
        // own pods.
        self.requeue_if(now, |pod| {
            (freed && pod.may_need_devices()) || pod.has_resource_claim(&claim_name)
        });
        self.device_waits.watched_revision = self.device_waits.watched_revision.max(entry.revision);
        self.stop_holding_watched(now);
        // The change may have met a binding condition of the pods that wait for this claim.
        let concerned = self
            .device_waits
            .unready
            .iter()
            .filter(|(pod_name, unready)| {
                pod_name.namespace == claim_name.namespace
                    && unready.claims.contains(&claim_name.name)
            });
        for pod_name in concerned
            .map(|(pod_name, _)| pod_name.clone())
            .collect::<Vec<_>>()
        {
            self.bind_if_ready(&pod_name, snapshot, now);
        }
    }

    /// Requeues the unschedulable (*parked*) pods for which `is_affected` returns true.
    fn requeue_if(&mut self, now: Instant, is_affected: impl Fn(&PodView) -> bool) {
        for name in self.parked.take_if(is_affected) {
            self.queue.requeue(&name, "DeviceChange", now);
        }
    }

    /// Deletes any claim that an earlier scheduling attempt created for the pod's extended
    /// resources. Returns true if there is such a claim.
    pub(super) fn delete_leftover_claims(&mut self, pod: &StoredPod, snapshot: &Snapshot) -> bool {
        let claim_keys = ResourceClaim::resource_type().prefix(None);
        let owned = snapshot.owned_by(pod.uid());
        let owned = owned.filter(|entry| {
            claim_keys.contains(&entry.key) && entry.meta.namespace == pod.entry.meta.namespace
        });
        let mut actions = Vec::new();
        for claim in owned.filter_map(|entry| entry.decode::<ResourceClaim>().ok()) {
            // Of the pod's claims, only the one for its extended resources has a `backed_pod_uid`.
            if backed_pod_uid(&claim) == Some(pod.uid()) {
                actions.extend(unreserve(&claim, pod.uid()));
                if claim.metadata.deletion_timestamp.is_none() {
                    actions.push(Action::delete(&*claim));
                }
            }
        }
        let found = !actions.is_empty();
        if found {
            self.push_step(pod, Work::ReleaseDevices(actions));
        }
        found
    }

    /// Releases the pod's existing allocations that made the filter reject nodes, such as a device
    /// on another node. Returns true if there is such an allocation.
    pub(super) fn deallocate(
        &mut self,
        pod: &StoredPod,
        view: &PodView,
        refusal: &Refusal,
    ) -> bool {
        let claims = view
            .devices
            .demand
            .iter()
            .flat_map(|demand| demand.unavailable());
        let actions: Vec<_> = claims
            .filter_map(|claim| unreserve(&claim, &view.uid))
            .collect();
        let found = !actions.is_empty();
        if found {
            let message = format!(
                "{} deallocation of ResourceClaim completed",
                explain(refusal, "")
            );
            self.report(pod, reporting::UNSCHEDULABLE, &message);
            self.push_step(pod, Work::ReleaseDevices(actions));
        }
        found
    }

    /// Marks a pod as unschedulable because a CEL selector failed. The pod is not retried after a
    /// back-off, since the selector would fail in the same way until a claim, a class or a slice
    /// changes.
    pub(super) fn cel_selector_failed(
        &mut self,
        pod: &StoredPod,
        view: PodView,
        error: &str,
        now: Instant,
    ) {
        self.report(
            pod,
            reporting::ERROR,
            &format!("running {PLUGIN:?} filter plugin: {error}"),
        );
        self.queue.unschedulable(&view.name, now);
        self.parked.add(view, &Refusal::default());
    }
}

/// The names of the claims whose devices this scheduling attempt has chosen. A claim that is yet to
/// be created has no name, and is left out.
fn newly_allocated_claims(grants: &Grants) -> impl Iterator<Item = ObjectName> {
    let new = grants
        .claims
        .iter()
        .filter(|grant| grant.is_new && grant.claim.metadata.name.is_some());
    new.map(|grant| name_of(&*grant.claim))
}

fn pre_bind_message(why: &str) -> String {
    format!("running PreBind plugin {PLUGIN:?}: {why}")
}

#[cfg(test)]
mod tests;
