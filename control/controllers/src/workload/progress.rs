//! Computes a Deployment's status and its conditions Available, Progressing and ReplicaFailure.
//!
//! Follows `pkg/controller/deployment/progress.go` and `sync.go`, in reasons and messages.
//!
//! `Rollout` is the Deployment with its ReplicaSets and its new status, which one reconcile edits
//! in memory. The *new* ReplicaSet has the Deployment's current template, and all others are *old*.
//! A `Plan` is a list of API writes.

use caravel_api::{Meta, ObjectMetaExt, time};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};

use crate::engine::controller::ReconcileContext;
use crate::engine::writes::action::{Action, Plan};
use crate::workload::deployment::Rollout;
use crate::workload::scaling;

const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";

/// Whether the Deployment has a progress deadline. As in upstream, `i32::MAX` means that it has none.
pub fn has_deadline(deployment: &Deployment) -> bool {
    deployment
        .spec
        .progress_deadline_seconds
        .is_some_and(|seconds| seconds != i32::MAX)
}

pub fn condition(
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> DeploymentCondition {
    DeploymentCondition {
        type_: Some(kind.to_owned()),
        status: Some(status.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_update_time: Some(time::time(now)),
        last_transition_time: Some(time::time(now)),
    }
}

fn find<'a>(status: &'a DeploymentStatus, kind: &str) -> Option<&'a DeploymentCondition> {
    status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_.as_deref() == Some(kind))
}

fn progressing_reason(status: &DeploymentStatus) -> Option<&str> {
    find(status, "Progressing")?.reason.as_deref()
}

fn remove(status: &mut DeploymentStatus, kind: &str) {
    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| condition.type_.as_deref() != Some(kind));
    }
    status.conditions = status
        .conditions
        .take()
        .filter(|conditions| !conditions.is_empty());
}

/// Sets a condition, unless the existing condition of its type has the same status and reason.
pub fn set(status: &mut DeploymentStatus, mut condition: DeploymentCondition) {
    let kind = condition.type_.clone().unwrap_or_default();
    if let Some(old) = find(status, &kind) {
        if (&old.status, &old.reason) == (&condition.status, &condition.reason) {
            return;
        }
        if old.status == condition.status {
            condition.last_transition_time = old.last_transition_time.clone();
        }
    }
    remove(status, &kind);
    status.conditions.get_or_insert_default().push(condition);
}

/// Records a pause or a resumption in the Progressing condition. Returns whether the condition changed.
pub fn record_pause(rollout: &mut Rollout<'_>, context: &ReconcileContext<'_>) -> bool {
    let reason = progressing_reason(&rollout.status);
    if !has_deadline(rollout.deployment) || reason == Some(TIMED_OUT) {
        return false;
    }
    let is_paused = rollout.deployment.spec.paused == Some(true);
    let is_recorded_as_paused = reason == Some("DeploymentPaused");
    let (reason, message) = match (is_paused, is_recorded_as_paused) {
        (true, false) => ("DeploymentPaused", "Deployment is paused"),
        (false, true) => ("DeploymentResumed", "Deployment is resumed"),
        _ => return false,
    };
    set(
        &mut rollout.status,
        condition("Progressing", "Unknown", reason, message, context.now),
    );
    true
}

fn non_zero(count: i32) -> Option<i32> {
    Some(count).filter(|count| *count != 0)
}

/// Computes the Deployment's status from the statuses of its ReplicaSets. The conditions that were
/// set so far are kept, and the Available condition is updated.
fn calculate(rollout: &Rollout<'_>, context: &ReconcileContext<'_>) -> DeploymentStatus {
    let sum = |field: &dyn Fn(&ReplicaSet) -> i32| {
        rollout
            .sets
            .iter()
            .map(|replica_set| field(&replica_set.object))
            .fold(0, i32::saturating_add)
    };
    let available = sum(&scaling::available);
    let ready = sum(&|replica_set| {
        replica_set
            .status
            .as_ref()
            .and_then(|status| status.ready_replicas)
            .unwrap_or(0)
    });
    let terminating = sum(&|replica_set| {
        replica_set
            .status
            .as_ref()
            .and_then(|status| status.terminating_replicas)
            .unwrap_or(0)
    });
    let mut status = DeploymentStatus {
        observed_generation: rollout.deployment.metadata.generation,
        replicas: non_zero(sum(&scaling::status_replicas)),
        updated_replicas: non_zero(rollout.new_set().map_or(0, scaling::status_replicas)),
        ready_replicas: non_zero(ready),
        available_replicas: non_zero(available),
        unavailable_replicas: non_zero((rollout.total_spec_replicas() - available).max(0)),
        terminating_replicas: Some(terminating),
        collision_count: rollout.status.collision_count,
        conditions: rollout.status.conditions.clone(),
    };
    let minimum =
        scaling::wanted(rollout.deployment) - scaling::max_unavailable(rollout.deployment);
    let available_condition = if available >= minimum {
        condition(
            "Available",
            "True",
            "MinimumReplicasAvailable",
            "Deployment has minimum availability.",
            context.now,
        )
    } else {
        condition(
            "Available",
            "False",
            "MinimumReplicasUnavailable",
            "Deployment does not have minimum availability.",
            context.now,
        )
    };
    set(&mut status, available_condition);
    status
}

/// Whether the status shows that the rollout of the current generation is complete.
pub fn is_complete(deployment: &Deployment, status: &DeploymentStatus) -> bool {
    let wanted = non_zero(scaling::wanted(deployment));
    status.updated_replicas == wanted
        && status.replicas == wanted
        && status.available_replicas == wanted
        && status.observed_generation >= deployment.metadata.generation
}

/// Whether the rollout has made progress between two statuses.
fn has_progressed(old: &DeploymentStatus, new: &DeploymentStatus) -> bool {
    let number = |field: Option<i32>| field.unwrap_or(0);
    let outdated =
        |status: &DeploymentStatus| number(status.replicas) - number(status.updated_replicas);
    new.updated_replicas > old.updated_replicas
        || outdated(new) < outdated(old)
        || new.ready_replicas > old.ready_replicas
        || new.available_replicas > old.available_replicas
}

/// The time at which the rollout will exceed its progress deadline if it makes no further progress.
fn deadline(deployment: &Deployment, status: &DeploymentStatus) -> Option<Timestamp> {
    if !has_deadline(deployment) {
        return None;
    }
    let seconds = deployment.spec.progress_deadline_seconds?;
    let condition = find(status, "Progressing")
        .filter(|condition| condition.reason.as_deref() != Some(NEW_SET_AVAILABLE))?;
    let since = condition.last_update_time.as_ref()?.0;
    Some(time::after(since, i64::from(seconds)))
}

/// Recomputes the status, and plans an update if it has changed (upstream's `syncDeploymentStatus`).
pub fn sync_status(rollout: &mut Rollout<'_>, context: &ReconcileContext<'_>) -> Plan {
    rollout.status = calculate(rollout, context);
    write(rollout)
}

/// Plans an update if `rollout.status` differs from the stored status.
pub fn write(rollout: &Rollout<'_>) -> Plan {
    if rollout.deployment.status.as_ref() == Some(&rollout.status) {
        return Plan::nothing();
    }
    let mut deployment = rollout.deployment.clone();
    deployment.status = Some(rollout.status.clone());
    Plan::of(vec![Action::update_status(&deployment)])
}

/// Adds the Progressing condition if the new ReplicaSet exists and the Deployment lacks that
/// condition, as after an adoption.
pub fn record_found_set(rollout: &mut Rollout<'_>, context: &ReconcileContext<'_>) {
    let Some(new_set) = rollout.new_set() else {
        return;
    };
    if !has_deadline(rollout.deployment) || find(&rollout.status, "Progressing").is_some() {
        return;
    }
    let message = format!("Found new replica set {:?}", new_set.metadata.name());
    let found = condition(
        "Progressing",
        "True",
        "FoundNewReplicaSet",
        &message,
        context.now,
    );
    set(&mut rollout.status, found);
}

/// Reports that a Recreate rollout waits for a pod on an unreachable node. The progress deadline
/// counts from the last update of the Progressing condition, so this also starts the deadline.
pub fn record_unreachable_node(
    rollout: &mut Rollout<'_>,
    pod: &Meta,
    context: &ReconcileContext<'_>,
) {
    if progressing_reason(&rollout.status) == Some(TIMED_OUT) {
        return;
    }
    let node = pod.node.as_deref().unwrap_or_default();
    let message = format!(
        "Old pods keep running until pod {:?} can be stopped: node {node:?} is unreachable.",
        pod.name
    );
    set(
        &mut rollout.status,
        condition(
            "Progressing",
            "True",
            "NodeUnreachable",
            &message,
            context.now,
        ),
    );
}

/// Updates the status and its conditions after a step of a rollout (upstream's `syncRolloutStatus`).
pub fn sync_rollout_status(
    rollout: &mut Rollout<'_>,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) {
    let deployment = rollout.deployment;
    let mut status = calculate(rollout, context);
    if has_deadline(deployment) {
        update_progressing(rollout, &mut status, context.now);
    } else {
        remove(&mut status, "Progressing");
    }
    match replica_failure(rollout) {
        Some(failure) => set(&mut status, failure),
        None => remove(&mut status, "ReplicaFailure"),
    }
    if let Some(at) = deadline(deployment, &status)
        && progressing_reason(&status) != Some(TIMED_OUT)
    {
        // Reconcile again one second after the deadline.
        plan.again(time::after(at, 1).max(time::after(context.now, 1)));
    }
    rollout.status = status;
    plan.actions.extend(write(rollout).actions);
}

/// Gives the Progressing condition of `status` the first of these reasons that applies, if any:
///
/// 1. `NewReplicaSetAvailable`, if the rollout is complete.
/// 2. `ReplicaSetUpdated`, if it has made progress since the stored status. This restarts the
///    progress deadline, which counts from the condition's `lastUpdateTime`.
/// 3. `ProgressDeadlineExceeded`, if that deadline has passed.
fn update_progressing(rollout: &Rollout<'_>, status: &mut DeploymentStatus, now: Timestamp) {
    // A completed rollout stays complete even if pods become unavailable later.
    let was_complete = status.replicas == status.updated_replicas
        && progressing_reason(&rollout.status) == Some(NEW_SET_AVAILABLE);
    if was_complete {
        return;
    }
    let deployment = rollout.deployment;
    let stored_status = deployment.status.clone().unwrap_or_default();
    let subject = match rollout.new_set() {
        Some(new_set) => format!("ReplicaSet {:?}", new_set.metadata.name()),
        None => format!("Deployment {:?}", deployment.metadata.name()),
    };
    if is_complete(deployment, status) {
        let message = format!("{subject} has successfully progressed.");
        let complete = condition("Progressing", "True", NEW_SET_AVAILABLE, &message, now);
        set(status, complete);
    } else if has_progressed(&stored_status, status) {
        let message = format!("{subject} is progressing.");
        let mut progressing = condition("Progressing", "True", "ReplicaSetUpdated", &message, now);
        if let Some(previous) = find(&rollout.status, "Progressing") {
            if previous.status.as_deref() == Some("True") {
                progressing.last_transition_time = previous.last_transition_time.clone();
            }
            // `set` does nothing if the reason is unchanged, and the deadline would not restart. So
            // the old condition is removed first.
            remove(status, "Progressing");
        }
        set(status, progressing);
    } else if deadline(deployment, status).is_some_and(|at| at < now) {
        let message = format!("{subject} has timed out progressing.");
        let timed_out = condition("Progressing", "False", TIMED_OUT, &message, now);
        set(status, timed_out);
    }
}

/// The ReplicaFailure condition of the new ReplicaSet, or else of any other.
fn replica_failure(rollout: &Rollout<'_>) -> Option<DeploymentCondition> {
    let sets = rollout
        .new_set()
        .into_iter()
        .chain(rollout.sets.iter().map(|replica_set| &replica_set.object));
    let mut conditions = sets.flat_map(|replica_set| {
        replica_set
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten())
    });
    let condition =
        conditions.find(|condition| condition.type_.as_deref() == Some("ReplicaFailure"))?;
    Some(DeploymentCondition {
        type_: condition.type_.clone(),
        status: condition.status.clone(),
        reason: condition.reason.clone(),
        message: condition.message.clone(),
        last_update_time: condition.last_transition_time.clone(),
        last_transition_time: condition.last_transition_time.clone(),
    })
}
