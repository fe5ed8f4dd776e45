//! What a StatefulSet's status says of its pods.
//!
//! Follows `updateStatus` and `completeRollingUpdate` of `pkg/controller/statefulset`.

use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetStatus};
use k8s_openapi::api::core::v1::Pod;

use super::{Stateful, is_going, is_of};
use crate::engine::action::{Action, Plan};
use crate::query::outline::Outline;
use crate::workload::pods;

pub fn decide(stateful: &Stateful<'_>, plan: &mut Plan) -> StatefulSetStatus {
    let count = |holds: &dyn Fn(&Pod) -> bool| {
        let held = stateful
            .pods
            .values()
            .filter(|pod: &&Outline<Pod>| holds(pod));
        i32::try_from(held.count()).unwrap_or(i32::MAX)
    };
    let is_ready = |pod: &Pod| pods::phase(pod) == "Running" && pods::is_ready(pod);
    let seconds = stateful.spec.min_ready_seconds.unwrap_or(0);
    for pod in stateful.pods.values() {
        if let Some(at) = pods::available_at(pod, seconds).filter(|at| *at > stateful.now) {
            plan.again(at);
        }
    }
    let before = stateful.set.status.clone().unwrap_or_default();
    let mut status = StatefulSetStatus {
        replicas: count(&|_| true),
        ready_replicas: some(count(&is_ready)),
        available_replicas: Some(count(&|pod| stateful.is_available(pod))),
        current_replicas: some(count(&|pod| {
            !is_going(pod) && is_of(pod, &stateful.current)
        })),
        updated_replicas: some(count(&|pod| !is_going(pod) && is_of(pod, &stateful.update))),
        current_revision: stateful.current.metadata.name.clone(),
        update_revision: stateful.update.metadata.name.clone(),
        observed_generation: stateful.set.metadata.generation,
        collision_count: Some(before.collision_count.unwrap_or(0)),
        conditions: before.conditions,
    };
    let all = some(status.replicas);
    let complete = status.updated_replicas == all
        && status.ready_replicas == all
        && status.replicas == stateful.spec.replicas.unwrap_or(1);
    if complete && stateful.rolling().is_some() {
        status.current_replicas = status.updated_replicas;
        status.current_revision.clone_from(&status.update_revision);
    }
    status
}

/// As upstream writes it: nothing for none.
fn some(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}

pub fn write(set: &StatefulSet, status: StatefulSetStatus) -> Action {
    let mut set = set.clone();
    set.status = Some(status);
    Action::update_status(&set)
}
