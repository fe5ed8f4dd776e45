//! The scheduler's state machine, which does no I/O. Its inputs are watch events and the outcomes
//! of steps, and its outputs are the steps to execute.
//!
//! An *attempt* filters and scores the nodes for one pod. A *step* is an API write or an extender
//! call that follows from an attempt. A pod with a feasible node takes those of the first four
//! steps that it needs, in order. The other steps are for a pod that cannot be bound yet.
//!
//! ```text
//! step (`Work`)       `Outcome`          effect
//! RankByExtenders     NodesRanked        extenders filter and score the feasible nodes
//! ReserveVolumes      VolumesReserved    PersistentVolumeClaims get volumes on the chosen node
//! AllocateDevices     DevicesAllocated   the chosen devices are written to the ResourceClaims
//! Bind                Bound              the pod gets its node
//!
//! ReviewByExtenders   VictimsReviewed    extenders review the victims of a preemption
//! Preempt             Preempted          the victims are deleted
//! ReleaseDevices      DevicesReleased    ResourceClaims lose allocations that block the pod
//! ReportFailure       Reported           an Event and the pod's status say why it is pending
//! EmitEvent           Reported           an Event says that the pod waits for its devices
//! ```
//!
//! A pod without a feasible node preempts other pods, or is *parked*: set aside until a change in
//! the cluster can make it schedulable.
//!
//! A pod appears in four forms: `name` is its [`ObjectName`], `stored` is its entry in the store,
//! `pod` is the decoded object, and `view` holds what the scheduling plugins need to know about it.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Key, Kind, ObjectName, time};
use caravel_controllers::Action;
use caravel_store::{Entry, Snapshot};
use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;

use crate::cache::cluster::Cluster;
use crate::cache::deadline::Deadline;
use crate::cache::pod::{self, PodView};
use crate::cache::pod_info::PodInfo;
use crate::cache::policies::must_avoid_stock_kubelets;
use crate::config::Config;
use crate::config::profile::Profile;
use crate::decide::{ExtenderResult, best, search};
use crate::devices::{self, Devices};
use crate::engine::held_pod::StoredPod;
use crate::engine::parked::Parked;
use crate::engine::quarantine::Quarantine;
use crate::engine::queue::{ATTEMPT_FAILURE, Queue};
use crate::engine::reporting;
use crate::engine::reservations::Reservations;
use crate::engine::step::{Outcome, Step, Work};
use crate::extender::Extender;
use crate::metrics::{Metrics, Tracker};
use crate::volumes::Volumes;

mod changes;
mod claiming;
mod post_filter;
mod pre_bind;

/// The tables of pending pods are shrunk after a backlog of more than this many pods has drained.
const SPARE_CAPACITY: usize = 512;
const TIMED_OUT: &str = "the scheduling attempt exceeded its time limit";

#[derive(Default)]
pub struct Scheduler {
    config: Arc<Config>,
    cluster: Cluster,
    queue: Queue,
    /// The pending pods, as they were last seen.
    pending_pods: HashMap<ObjectName, Box<PodView>>,
    parked: Parked,
    /// Pods whose affinity terms select namespaces by label, as they were last seen.
    selecting_namespaces: HashMap<ObjectName, Arc<Entry>>,
    /// The position of the node at which the next search starts.
    search_start: usize,
    /// The pods whose node is chosen, and that wait for their volumes.
    volume_waits: Reservations,
    /// The pods whose node is chosen, and that wait for their devices.
    device_waits: claiming::DeviceWaits,
    /// Victims whose deletion is being written, by the uid of their preemptor.
    victims_in_flight: HashMap<String, Vec<Arc<PodInfo>>>,
    /// Whether an extender call is in flight. Extenders expect one pod at a time. Pods that need no
    /// extender are scheduled in the meantime.
    is_calling_extender: bool,
    queued_steps: VecDeque<Step>,
    pod_metrics: Tracker,
    /// The objects that have caused a panic, and are ignored for a while.
    pub quarantine: Quarantine,
    /// The object that is being processed, which is blamed for a panic.
    pub in_progress: Option<Key>,
}

impl Scheduler {
    pub fn new(config: Arc<Config>, metrics: Arc<Metrics>) -> Scheduler {
        let mut pod_metrics = Tracker::default();
        pod_metrics.metrics = metrics;
        Scheduler {
            pod_metrics,
            queue: Queue::new(config.back_off),
            config,
            ..Scheduler::default()
        }
    }

    /// Discards all state except the record of which objects have caused panics.
    pub fn reset(&mut self) {
        let mut quarantine = std::mem::take(&mut self.quarantine);
        // Drop the quarantined objects, which are loaded again after the reset.
        quarantine.release();
        *self = Scheduler::new(self.config.clone(), self.pod_metrics.metrics.clone());
        self.quarantine = quarantine;
    }

    /// Runs `work`, and blames the pod `name` if it panics.
    pub fn blame_panics_on(&mut self, name: &ObjectName, work: impl FnOnce(&mut Self)) {
        self.blame(Pod::resource_type().key(&name.namespace, &name.name), work);
    }

    fn blame(&mut self, key: Key, work: impl FnOnce(&mut Self)) {
        let outer = self.in_progress.replace(key);
        work(self);
        self.in_progress = outer;
    }

    pub fn publish_metrics(&mut self) {
        self.pod_metrics.publish(&mut self.queue);
    }

    pub fn next_due(&self) -> Option<Instant> {
        let due = [
            self.queue.next_due(),
            self.volume_waits.next_due(),
            self.device_waits.next_due(),
            self.quarantine.next_due(),
        ];
        due.into_iter().flatten().min()
    }

    /// Fails the pods that have waited too long for volumes or devices, and requeues the pods whose
    /// back-off has expired.
    pub fn flush(&mut self, now: Instant) {
        for name in self.volume_waits.overdue(now) {
            self.fail_volume_binding(&name, "timed out waiting for the condition", now);
        }
        self.fail_overdue_device_waits(now);
        self.queue.flush(now);
        if self.pending_pods.is_empty() && self.pending_pods.capacity() > SPARE_CAPACITY {
            self.pending_pods.shrink_to_fit();
            self.queue.shrink();
            self.pod_metrics.shrink();
            self.parked = Parked::default();
        }
    }

    /// Takes the next step that is waiting to be executed.
    pub fn next_step(&mut self) -> Option<Step> {
        self.queued_steps.pop_front()
    }

    /// Attempts the next pod, if one is ready. The caller then passes the time that this took to
    /// [`Self::charge`].
    pub fn attempt_next(&mut self, snapshot: &Snapshot, now: Instant) -> Option<ObjectName> {
        // While an extender call is in flight, the queue skips the pods that need an extender.
        let are_extenders_free = !self.is_calling_extender;
        let name = self.queue.take(are_extenders_free)?;
        self.parked.remove(&name);
        let began = Instant::now();
        self.blame_panics_on(&name, |scheduler| {
            scheduler.attempt(&name, None, snapshot, now)
        });
        self.pod_metrics
            .metrics
            .algorithm
            .observe(began.elapsed().as_secs_f64());
        Some(name)
    }

    /// Counts the duration of an attempt against the namespace's fair share of the scheduler's
    /// time.
    pub fn charge(&mut self, namespace: &str, took: Duration, now: Instant) {
        self.queue.charge(namespace, took, now);
    }

    /// Runs attempts until one produces a step, as if they took no time.
    #[cfg(test)]
    pub fn next(&mut self, snapshot: &Snapshot, now: Instant) -> Option<Step> {
        while self.queued_steps.is_empty() {
            self.attempt_next(snapshot, now)?;
        }
        self.next_step()
    }

    /// Processes the outcome of a step. The first `match` does the bookkeeping that is needed even
    /// if the pod has been deleted. The second decides what happens next to a pod that is pending.
    pub fn process_outcome(
        &mut self,
        stored: &StoredPod,
        outcome: Outcome,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        match outcome {
            Outcome::DevicesAllocated(allocation_outcome) => {
                return self.allocation_finished(stored, allocation_outcome, snapshot, now);
            }
            Outcome::NodesRanked(_) | Outcome::VictimsReviewed(..) => {
                self.is_calling_extender = false
            }
            Outcome::Preempted => {
                self.victims_in_flight.remove(stored.uid());
            }
            _ => {}
        }
        let name = stored.name();
        if !self.is_still_pending(&name, stored) {
            return;
        }
        match outcome {
            // A successful binding is processed when the watch reports it.
            Outcome::Bound(Ok(())) | Outcome::Reported(Ok(())) | Outcome::DevicesAllocated(_) => {}
            // The binding failed, or deleting victims or allocations has made room for the pod.
            Outcome::Bound(Err(_)) | Outcome::Preempted | Outcome::DevicesReleased => {
                self.retry(&name, now)
            }
            // The reason for a failed attempt was not written. A new attempt reports it again.
            // `ATTEMPT_FAILURE` is only a label for the metrics.
            Outcome::Reported(Err(_)) => self.queue.requeue(&name, ATTEMPT_FAILURE, now),
            Outcome::VolumesReserved(result) => {
                self.volume_writes_finished(&name, &result, snapshot, now)
            }
            Outcome::NodesRanked(Ok(extender_result)) => {
                self.attempt(&name, Some(&extender_result), snapshot, now)
            }
            Outcome::VictimsReviewed(Ok(proposal), message) => {
                self.review_finished(stored, proposal, message, snapshot, now)
            }
            Outcome::NodesRanked(Err(why)) | Outcome::VictimsReviewed(Err(why), _) => {
                self.fail(stored, &why, now)
            }
        }
    }

    /// Whether the pod is still pending. False if a new pod has taken its name.
    fn is_still_pending(&self, name: &ObjectName, stored: &StoredPod) -> bool {
        self.pending_pods
            .get(name)
            .is_some_and(|view| view.uid == stored.uid())
    }

    /// Runs one scheduling attempt. `extender_result` is `None`, except when the attempt is
    /// repeated with the extenders' ranking.
    fn attempt(
        &mut self,
        name: &ObjectName,
        extender_result: Option<&ExtenderResult>,
        snapshot: &Snapshot,
        now: Instant,
    ) {
        // 1. Read the pod, its volumes and its ResourceClaims.
        let Some((stored, pod, profile)) = self.read_pending_pod(name, snapshot) else {
            // The pod was bound, deleted or replaced, and the watch has not reported that yet.
            return self.retry(name, now);
        };
        self.pod_metrics.begin(name, &profile);
        let mut view = profile.view(&pod, snapshot);
        view.deadline = Deadline::for_attempt();
        view.avoids_stock_kubelets = must_avoid_stock_kubelets(&pod, snapshot, &self.cluster);
        // A volume that was chosen (*promised*) for another pod is not available.
        let volumes = Volumes::read(&pod, snapshot, &|volume| {
            self.volume_waits.is_promised(volume)
        });
        match volumes {
            Ok(volumes) => view.volumes = volumes,
            Err(error) => return self.fail(&stored, &error.to_string(), now),
        }
        if profile.filters_by(devices::PLUGIN) && view.may_need_devices() {
            // If an earlier attempt left a claim for extended resources, delete that claim first.
            if self.delete_leftover_claims(&stored, snapshot) {
                return;
            }
            view.devices = Devices::read(
                &pod,
                &view.requests,
                view.args.binding_timeout,
                snapshot,
                &|claim| self.device_waits.is_unwritten(claim),
            );
            view.devices.limit_time(view.deadline);
        }

        // 2. Filter the nodes. If none is feasible, `post_filter` preempts or parks the pod.
        let began = Instant::now();
        let filtered = search(
            &profile,
            &view,
            &self.cluster,
            self.search_start,
            extender_result,
        );
        self.pod_metrics
            .metrics
            .extension_point("Filter", &profile.name, "Success", began);
        if filtered.is_err() && view.devices.demand.is_some() {
            // The pod needs devices, and no node fits. The search for devices can be slow, so let
            // newer pods go first: queue this pod as if it were created 60 seconds from now.
            self.queue.demote(name, time::after(time::now(), 60));
            // That search tries only a few nodes, so the next attempt must start at other ones.
            self.search_start = self.search_start.wrapping_add(devices::NODES_PER_ATTEMPT);
        }
        if view.deadline.has_passed() {
            return self.fail(&stored, TIMED_OUT, now);
        }
        if let Some(error) = view.devices.error() {
            return self.cel_selector_failed(&stored, view, &error, now);
        }
        let feasible = match filtered {
            Ok(feasible) => feasible,
            Err(why) => return self.post_filter(&stored, &profile, view, &why, snapshot, now),
        };

        // 3. If extenders rank nodes for the pod, queue their call and stop. The whole attempt is
        // repeated with their result, because other pods may be placed in the meantime.
        if extender_result.is_none() {
            // The next search starts after the nodes that this one has evaluated.
            self.search_start = self.search_start.wrapping_add(feasible.evaluated);
            if self.config.extenders_of(&pod).any(Extender::ranks) {
                let nodes = feasible
                    .nodes
                    .iter()
                    .map(|node| node.name.clone())
                    .collect();
                return self.push_step(&stored, Work::RankByExtenders(nodes));
            }
        }

        // 4. Score the feasible nodes, and pick the best one.
        let break_tie = &mut |tied_nodes| caravel_host::random::range(0..tied_nodes);
        let began = Instant::now();
        let node = best(
            &profile,
            &view,
            &self.cluster,
            &feasible.nodes,
            extender_result,
            break_tie,
        );
        self.pod_metrics
            .metrics
            .extension_point("Score", &profile.name, "Success", began);

        // 5. Hold the pod's volumes, devices and resources on that node, and queue the first write.
        // Unbound `WaitForFirstConsumer` claims must be bound to volumes on this node before the
        // pod is bound.
        let volume_work = if view.volumes.need_binding() && profile.filters_by("VolumeBinding") {
            let (actions, promised) = view.volumes.reserve(node.location());
            let until = now + view.args.volume_timeout;
            self.volume_waits.begin(
                name.clone(),
                stored.clone(),
                node.name.clone(),
                promised,
                until,
            );
            Some(Work::ReserveVolumes(actions))
        } else {
            None
        };
        let node_name = node.name.clone();
        self.hold_devices(&view, &node_name);
        let work = volume_work.unwrap_or_else(|| self.step_after_volumes(&pod, node_name.clone()));
        // Count the pod as placed (*assume* it), and requeue the pods that its placement can help.
        self.update_cached_pod(name, now, |cluster| cluster.assume(&view, &node_name));
        #[cfg(test)]
        crate::engine::quarantine::inject_panic("attempt", name);
        self.push_step(&stored, work);
    }

    /// Reads a pod that still needs a node, with the profile that schedules it.
    fn read_pending_pod(
        &self,
        name: &ObjectName,
        snapshot: &Snapshot,
    ) -> Option<(StoredPod, Arc<Pod>, Arc<Profile>)> {
        let (stored, decoded) = StoredPod::get(snapshot, name)?;
        if !pod::needs_node(&decoded) || !self.is_still_pending(name, &stored) {
            return None;
        }
        let profile = self.config.profile(&decoded)?.clone();
        Some((stored, decoded, profile))
    }

    fn push_step(&mut self, stored: &StoredPod, work: Work) {
        if matches!(work, Work::RankByExtenders(_) | Work::ReviewByExtenders(..)) {
            self.is_calling_extender = true;
        }
        self.queued_steps.push_back(Step {
            pod: stored.clone(),
            work,
        });
    }

    /// Releases what the attempt held, and retries the pod after its back-off.
    fn retry(&mut self, name: &ObjectName, now: Instant) {
        self.pod_metrics.finish(name, "error");
        self.release(name, now);
        self.queue.failed(name, now);
    }

    fn fail(&mut self, stored: &StoredPod, message: &str, now: Instant) {
        self.retry(&stored.name(), now);
        self.report(stored, reporting::ERROR, message);
    }

    /// Queues the Event and the status update that say why the pod is not scheduled.
    fn report(&mut self, stored: &StoredPod, reason: &str, message: &str) {
        let result = if reason == reporting::ERROR {
            "error"
        } else {
            "unschedulable"
        };
        self.pod_metrics.finish(&stored.name(), result);
        let nominated = self.cluster.nomination(&stored.name());
        let pod = stored.decode();
        let updated = reporting::unscheduled(&pod, reason, message, nominated, time::now());
        // The update waits in a queue, where a copy of a large pod would take much memory. So for a
        // large pod, it holds only a reference to the store's entry and the new status.
        let update = updated.map(|updated| {
            if stored.is_small() {
                Action::update_status(&updated)
            } else {
                Action::update_stored_status(stored.entry.clone(), updated.status)
            }
        });
        let event = Box::new(reporting::failed(&pod, message));
        self.push_step(stored, Work::ReportFailure(event, Vec::from_iter(update)));
    }
}

#[cfg(test)]
mod growth_tests;
#[cfg(test)]
mod tests;
