//! Computes a StatefulSet's status from its pods.
//!
//! Follows `updateStatus` and `completeRollingUpdate` of `pkg/controller/statefulset`.
//!
//! The *update* revision has the newest template, and the *current* revision has the template from
//! before the rollout.

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::Pod;

use super::{StatefulSetWithPods, has_revision, is_terminating};
use crate::engine::writes::action::{Action, Plan};
use crate::query::outline::Outline;
use crate::workload::pods;

/// Returns the new status, and makes `plan` requeue the StatefulSet for the time at which the next
/// pod becomes available.
pub fn decide(state: &StatefulSetWithPods<'_>, plan: &mut Plan) -> StatefulSetStatus {
    let count = |predicate: &dyn Fn(&Pod) -> bool| {
        let matching = state
            .pods
            .values()
            .filter(|pod: &&Outline<Pod>| predicate(pod));
        i32::try_from(matching.count()).unwrap_or(i32::MAX)
    };
    let is_ready = |pod: &Pod| pods::phase(pod) == "Running" && pods::is_ready(pod);
    let seconds = state.spec.min_ready_seconds.unwrap_or(0);
    for pod in state.pods.values() {
        if let Some(at) = pods::available_at(pod, seconds).filter(|at| *at > state.now) {
            plan.again(at);
        }
    }
    let before = state.set.status.clone().unwrap_or_default();
    let mut status = StatefulSetStatus {
        replicas: count(&|_| true),
        ready_replicas: non_zero(count(&is_ready)),
        available_replicas: Some(count(&|pod| state.is_available(pod))),
        current_replicas: non_zero(count(&|pod| {
            !is_terminating(pod) && has_revision(pod, &state.current)
        })),
        updated_replicas: non_zero(count(&|pod| {
            !is_terminating(pod) && has_revision(pod, &state.update)
        })),
        current_revision: state.current.metadata.name.clone(),
        update_revision: state.update.metadata.name.clone(),
        observed_generation: state.set.metadata.generation,
        collision_count: Some(before.collision_count.unwrap_or(0)),
        conditions: before.conditions,
    };
    let all = non_zero(status.replicas);
    let complete = status.updated_replicas == all
        && status.ready_replicas == all
        && status.replicas == state.spec.replicas.unwrap_or(1);
    // A finished rolling update makes the update revision current. `OnDelete` does not.
    if complete && state.rolling_update().is_some() {
        status.current_replicas = status.updated_replicas;
        status.current_revision.clone_from(&status.update_revision);
    }
    status
}

/// Omits a count of zero, as upstream does.
fn non_zero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}

pub fn write(set: &StatefulSet, status: StatefulSetStatus) -> Action {
    let mut set = set.clone();
    set.status = Some(status);
    Action::update_status(&set)
}
