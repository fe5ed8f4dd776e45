//! Admits in-place resizes of pods one at a time, as new pods are admitted. Follows
//! pkg/kubelet/allocation.
//!
//! `BoundPods` tracks the pods that are bound to this node. Each pod has an *actor*, the task that runs
//! it, like the kubelet's pod worker. `BoundPods` sends the actor a `PodUpdate` with the resources that
//! the node has allocated, which may differ from the spec in the API. A resize that does not fit
//! waits in the queue `BoundPods::resizes`.
//!
//! For example, if a pod's CPU request is raised from 1 to 4 on a full node, `allocate` gives the
//! actor the pod with 1 CPU, and queues the pod with 4. `retry_resizes` calls `allocate` again
//! after each event, until the 4 CPUs fit.

use std::sync::Arc;

use caravel_node_state::events::Kind;
use caravel_pod::qos;
use caravel_pod::resize::{container_status, is_resized, may_be_resized};
use caravel_pod::spec::{containers, containers_mut, priority};
use k8s_openapi::api::core::v1::Pod;

use super::BoundPods;
use crate::admission::{self, Pending};
use crate::pod::actor::PodUpdate;

impl BoundPods {
    /// Builds the actor's update for a new version of its pod. If a resize does not fit, the update keeps the old resources.
    pub(super) fn allocate(
        &mut self,
        uid: &str,
        desired: Arc<Pod>,
        current: &PodUpdate,
    ) -> PodUpdate {
        // A pod that node admission has refused uses no resources, so its resize needs no check.
        let needs_admission =
            resources_differ(&current.pod, &desired) && !self.refused.contains(uid);
        let pending = if needs_admission {
            self.why_pending(uid, &desired, &current.pod)
        } else {
            None
        };
        // Record an Event only if the resize has just become pending, or has another message now.
        let old_message = current.pending.as_ref().map(|old| &old.message);
        if let Some(pending) = &pending
            && old_message != Some(&pending.message)
        {
            let reason = format!("Resize{}", pending.reason);
            let message = format!("Pod resize {}: {}", pending.reason, pending.message);
            (self.inputs.node.events).pod(&desired, Kind::Warning, &reason, message);
        }
        let mut pod = desired.clone();
        if pending.is_some() {
            pod = Arc::new(with_resources_of(&desired, &current.pod));
            // A resize that was already waiting keeps its place in the queue.
            self.resizes.insert(uid.to_owned(), desired);
        } else {
            self.resizes.shift_remove(uid);
        }
        PodUpdate {
            pod,
            is_object_deleted: false,
            pending,
        }
    }

    /// Builds the first update for a pod's actor. After a restart of the daemon, the pod's status shows what was allocated.
    pub(super) fn recover_allocation(&mut self, uid: &str, desired: Arc<Pod>) -> PodUpdate {
        let is_object_deleted = false;
        let mut update = PodUpdate::new(desired.clone(), is_object_deleted);
        if may_be_resized(&desired) {
            let reported = as_reported(&desired);
            // A resize was not complete at the restart. Start with the old resources, and leave
            // the admission of the resize to `retry_resizes`.
            if resources_differ(&reported, &desired) {
                update.pod = Arc::new(reported);
                update.pending = Some(Pending::deferred("The node is starting".into()));
                self.resizes.insert(uid.to_owned(), desired);
            }
        }
        update
    }

    /// Retries the pending resizes, since resources may have been freed. Pods of higher priority come first, then Guaranteed ones, then
    /// those that have waited longest.
    pub(super) fn retry_resizes(&mut self) {
        let mut waiting = Vec::from_iter(std::mem::take(&mut self.resizes));
        waiting.sort_by_key(|(_, pod)| {
            let rank = |spec| (priority(spec), qos::class(spec) == "Guaranteed");
            std::cmp::Reverse(pod.spec.as_ref().map(rank))
        });
        for (uid, desired) in waiting {
            let current = self.actors.get(&uid).map(|actor| actor.borrow().clone());
            let Some(current) = current.filter(|update| !update.is_object_deleted) else {
                continue;
            };
            // `allocate` queues the resize again if it still does not fit.
            let update = self.allocate(&uid, desired, &current);
            if update.pending != current.pending
                && let Some(actor) = self.actors.get(&uid)
            {
                actor.send_replace(update);
            }
        }
    }

    /// Why the resize from `old` to `new` does not fit beside the other pods, or `None` if it does.
    fn why_pending(&self, uid: &str, new: &Pod, old: &Pod) -> Option<Pending> {
        let others = self.actors.iter().filter(|(other, _)| *other != uid);
        let others =
            Vec::from_iter(others.filter_map(|(uid, actor)| self.pod_using_resources(uid, actor)));
        let others: Vec<&Pod> = others.iter().map(AsRef::as_ref).collect();

        admission::admit_resize(new, old, &self.node(), &others).err()
    }
}

fn resources_differ(a: &Pod, b: &Pod) -> bool {
    match (&a.spec, &b.spec) {
        (Some(a), Some(b)) => is_resized(a, b),
        _ => false,
    }
}

/// Returns a copy of `pod` with the resources of `other`.
fn with_resources_of(pod: &Pod, other: &Pod) -> Pod {
    let mut pod = pod.clone();
    if let Some((spec, other)) = pod.spec.as_mut().zip(other.spec.as_ref()) {
        spec.resources.clone_from(&other.resources);
        for (container, other) in containers_mut(spec).zip(containers(other)) {
            container.resources.clone_from(&other.resources);
        }
    }
    pod
}

/// The pod with the resources that its status shows.
fn as_reported(pod: &Pod) -> Pod {
    let mut reported = pod.clone();
    if let Some(spec) = &mut reported.spec {
        if let Some(actual) = pod
            .status
            .as_ref()
            .and_then(|status| status.resources.clone())
        {
            spec.resources = Some(actual);
        }
        for container in containers_mut(spec) {
            let status = container_status(pod, &container.name);
            if let Some(actual) = status.and_then(|status| status.resources.clone()) {
                container.resources = Some(actual);
            }
        }
    }
    reported
}
