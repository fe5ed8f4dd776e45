//! Starts and stops the actors of static pods. An *actor* is the task that runs one pod.
//!
//! `BoundPods::actors` has a channel to the actor of each pod on this node, by pod UID. Sending a
//! [`PodUpdate`] with `is_object_deleted` set stops the pod.

use std::sync::Arc;

use caravel_api::ObjectMetaExt;
use caravel_node_state::pods::is_static;
use caravel_pod::status::is_terminal;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use super::BoundPods;
use crate::container::label;
use crate::pod::actor::PodUpdate;
use crate::sources::static_pods::{DesiredPods, mirror};

impl BoundPods {
    /// Records that a mirror pod was added or changed, or, if `exists` is false, deleted.
    pub(super) async fn record_mirror(&mut self, pod: Pod, exists: bool) {
        let uid = pod.metadata.uid().to_owned();
        self.inputs.mirrors.send_modify(|known| {
            let known = known.get_or_insert_default();
            match exists {
                true => known.insert(uid, Arc::new(pod)),
                false => known.remove(&uid),
            };
        });
        self.sync_static_pods().await;
    }

    /// Starts and stops actors to match the manifests. It does nothing until the node's pods have
    /// been listed from the API, because the admission of a static pod must count the resources of
    /// those pods too.
    pub(super) async fn sync_static_pods(&mut self) {
        let Some(mirrors) = self.inputs.mirrors.borrow().clone() else {
            return;
        };
        let wanted = self.stop_removed_static_pods();
        for (uid, pod) in &wanted.pods {
            if self.has_terminating_predecessor(pod) {
                continue;
            }
            let mut pod = (**pod).clone();
            let mirror = mirrors
                .values()
                .find(|mirror| mirror::static_uid(mirror) == Some(uid));
            pod.status = mirror.and_then(|mirror| status_from_mirror(mirror));
            pod.metadata.resource_version =
                mirror.and_then(|mirror| mirror.metadata.resource_version.clone());
            // Send the pod to its actor, or admit it and start an actor.
            self.apply(pod).await;
        }
    }

    /// Stops the pods whose manifests are gone, and returns the static pods that should still run.
    pub(super) fn stop_removed_static_pods(&mut self) -> DesiredPods {
        let wanted = self.inputs.desired_static_pods.borrow_and_update().clone();
        for (uid, actor) in &self.actors {
            if is_static(uid) && !wanted.pods.contains_key(uid) {
                actor.send_if_modified(|update| {
                    let was_deleted = update.is_object_deleted;
                    update.is_object_deleted = true;
                    !was_deleted
                });
            }
        }
        // An orphan is a pod that is known only from containers or files on this node. `is_removed`
        // is false until the manifests have been read. Before that, an orphan is stopped only if
        // another pod of its name replaces it.
        let mut replaced = Vec::new();
        for (uid, sandbox) in &self.sandboxes {
            let value = |name: &str| sandbox.spec.labels.get(name).map_or("", String::as_str);
            if wanted.is_replaced(uid, value(label::NAMESPACE), value(label::POD)) {
                replaced.push(uid.clone());
            }
        }
        self.terminate_orphans(|uid| {
            is_static(uid) && (wanted.is_removed(uid) || replaced.iter().any(|old| old == uid))
        });
        wanted
    }

    /// Whether an earlier pod of the same name is still terminating. The new pod waits for the
    /// earlier one, because both may use the same ports and files.
    pub(super) fn has_terminating_predecessor(&self, pod: &Pod) -> bool {
        let has_same_name = |update: &PodUpdate| {
            let other = &update.pod.metadata;
            (&other.namespace, &other.name) == (&pod.metadata.namespace, &pod.metadata.name)
        };
        self.actors.values().any(|actor| {
            let update = actor.borrow();
            update.is_object_deleted && has_same_name(&update)
        })
    }
}

/// The part of a mirror pod's status that still applies to its static pod.
fn status_from_mirror(mirror: &Pod) -> Option<PodStatus> {
    let mut status = mirror.status.clone()?;
    let lists = [&status.init_container_statuses, &status.container_statuses];
    let containers = || lists.into_iter().flatten().flatten();
    let is_any_running = containers().any(|container| {
        container
            .state
            .as_ref()
            .is_some_and(|state| state.running.is_some())
    });
    let has_any_run = containers().any(|container| container.container_id.is_some());
    if !is_terminal(mirror) || is_any_running {
        // A running static pod cannot be terminated through the API, whatever phase is written to its mirror.
        status.phase = None;
    } else if !has_any_run {
        // The pod terminated without running, so the node had rejected it. Dropping the status lets
        // it go through admission again.
        return None;
    }
    Some(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_final_phase_is_kept_only_if_the_containers_ran_and_exited() {
        let containers = |state: &str| json!([{"name": "c", "containerID": "c", "state": {state: {"exitCode": 0}}}]);
        // The expected value is `None` if the whole status is dropped, and `Some(None)` if only the
        // phase is.
        for (status, expected) in [
            (
                json!({"phase": "Succeeded", "containerStatuses": containers("terminated")}),
                Some(Some("Succeeded")),
            ),
            (
                json!({"phase": "Failed", "containerStatuses": containers("running")}),
                Some(None),
            ),
            (json!({"phase": "Failed", "reason": "NodeAffinity"}), None),
        ] {
            let kept =
                status_from_mirror(&serde_json::from_value(json!({"status": status})).unwrap());
            assert_eq!(
                kept.as_ref().map(|status| status.phase.as_deref()),
                expected,
                "{status}"
            );
        }
    }
}
