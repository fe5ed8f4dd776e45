//! Creates a StatefulSet's missing pods and deletes its surplus ones, in order or in parallel.
//!
//! Follows `processReplica` and `processCondemned` of `pkg/controller/statefulset/stateful_set_control.go`.
//!
//! A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order. A
//! write that fails stops the rest of the plan, unless that write was added as *isolated*.
//!
//! As in upstream, a pod is *condemned* if its ordinal is outside the set's range, and *healthy* if
//! it is available and not terminating. A *claim* is a PersistentVolumeClaim. The module `member`
//! builds the pod for an ordinal.

use caravel_api::{Kind, ObjectMetaExt};
use caravel_store::Undecodable;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;

use super::claims::{self, Claims};
use super::{StatefulSetWithPods, has_revision, is_terminating, member, recovery};
use crate::engine::writes::action::{Action, Plan, WriteEvents, reference};
use crate::engine::writes::deferred::BURST;
use crate::workload::{backoff, pods};

/// Plans the creations and deletions in three phases. A phase can leave the later ones to another
/// reconcile.
///
/// 1. `claims::release` removes the set's owner reference from claims that are to be retained. The
///    later phases wait if it plans such an update.
/// 2. [`replicas`] creates or replaces the pods in range.
/// 3. [`condemned`] deletes the pods out of range.
///
/// With `OrderedReady`, phases 2 and 3 stop at the first pod that they create, delete or must wait
/// for. Returns whether all phases have finished, so that a rolling update may proceed.
pub fn decide(state: &StatefulSetWithPods<'_>, plan: &mut Plan) -> Result<bool, Undecodable> {
    let is_releasing_claims = claims::release(state, plan)?;
    if is_releasing_claims {
        return Ok(false);
    }
    let are_replicas_done = replicas(state, plan)?;
    if !are_replicas_done {
        return Ok(false);
    }
    condemned(state, plan)
}

/// Creates or replaces the pods whose ordinals are in range. Returns whether the reconcile may
/// continue with the condemned pods.
fn replicas(state: &StatefulSetWithPods<'_>, plan: &mut Plan) -> Result<bool, Undecodable> {
    let ordered = state.is_ordered();
    // The number of pods and claims that this plan may still create or wait for.
    let mut budget = BURST;
    for ordinal in state.ordinal_range() {
        if budget == 0 {
            return Ok(false);
        }
        let Some(pod) = state.pods.get(&ordinal) else {
            // The pod is missing. `claims::prepare` first creates its missing claims.
            if claims::prepare(state, ordinal, &mut budget, plan)? == Claims::Ready {
                if is_name_taken(state, ordinal) {
                    // A pod that the set does not own has this name, so the creation will fail. It
                    // is attempted anyway, so that the error is reported and retried. It is
                    // isolated so that the other pods are still created.
                    plan.isolate([create(state, ordinal)]);
                } else {
                    plan.push(create(state, ordinal));
                }
            }
            budget = budget.saturating_sub(1);
            if ordered {
                return Ok(false);
            }
            continue;
        };
        // A terminated pod is deleted, and a later reconcile creates it again.
        if pods::is_terminal(pod) {
            // A pod with an old template is replaced at once, because the new template may fix the
            // failure. Any other pod is replaced only when its back-off has expired.
            let is_outdated = !has_revision(pod, member::revision_for(state, ordinal));
            if !is_terminating(pod)
                && (is_outdated
                    || backoff::REPLICAS.try_replace(plan, pod.metadata.name(), state.now))
            {
                plan.push(delete(state, pod));
            }
            if ordered {
                return Ok(false);
            }
            continue;
        }
        // A pending pod may be waiting for a claim that was deleted, so create its missing claims.
        if pods::phase(pod) == "Pending" && !is_terminating(pod) {
            claims::prepare(state, ordinal, &mut budget, plan)?;
        }
        claims::apply_retention_policy(state, ordinal, plan)?;
        if ordered && !state.is_healthy(pod) {
            // A pod that is stuck on an old template is deleted, so that it gets the newest one.
            if recovery::is_stuck(state, ordinal, pod) {
                plan.push(delete(state, pod));
            }
            return Ok(false);
        }
        // Add any missing identity labels, which an adopted pod may lack.
        plan.actions.extend(member::identify(pod, ordinal));
    }
    Ok(true)
}

/// Deletes the pods whose ordinals are out of range, the highest first. Returns whether a rolling update may proceed.
fn condemned(state: &StatefulSetWithPods<'_>, plan: &mut Plan) -> Result<bool, Undecodable> {
    let range = state.ordinal_range();
    let condemned = state.pods.iter().rev();
    let condemned = condemned.filter(|(ordinal, _)| !range.contains(ordinal));
    for (ordinal, _) in condemned.clone() {
        claims::apply_retention_policy(state, *ordinal, plan)?;
    }
    // With `OrderedReady`, the scale-down waits for an unavailable condemned pod to recover. So
    // that it cannot wait for ever, it does not wait for a terminated pod, nor for the unhealthy
    // pod with the lowest ordinal. For example, in a scale-down from 3 to 1, an unready pod 2 is
    // deleted if pod 1 is healthy, but is waited for if pod 1 is unready too.
    let mut unhealthy = condemned
        .clone()
        .filter(|(_, pod)| !state.is_healthy(pod) && !pods::is_terminal(pod));
    let lowest_unhealthy = unhealthy.next_back().map(|(ordinal, _)| *ordinal);
    for (ordinal, pod) in condemned {
        let ordered = state.is_ordered();
        if is_terminating(pod) {
            if ordered {
                return Ok(false);
            }
            continue;
        }
        let may_recover = !state.is_available(pod) && !pods::is_terminal(pod);
        if ordered && may_recover && lowest_unhealthy != Some(*ordinal) {
            return Ok(false);
        }
        plan.push(delete(state, pod));
        if ordered {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_name_taken(state: &StatefulSetWithPods<'_>, ordinal: i64) -> bool {
    let name = member::name(state.set, ordinal);
    let key = Pod::resource_type().key(state.set.metadata.namespace(), &name);
    state.cluster.entry(&key).is_some()
}

fn create(state: &StatefulSetWithPods<'_>, ordinal: i64) -> Action {
    let set = state.shared.clone();
    let revision = member::revision_for(state, ordinal).clone();
    let is_large = revision.is_large();
    let is_slow = revision.is_slow_to_encode();
    // To save memory, the pod is built only when its write is sent. `large_if` limits how many
    // large pods are built at once, and `offloaded_if` moves slow work off the async workers.
    Action::create_later(move || {
        let pod = member::pod(&set, &revision.whole(), ordinal);
        let write_events = write_events(&set, "Create", &pod, ("SuccessfulCreate", "FailedCreate"));
        Action::create(&pod).with_events(write_events)
    })
    .large_if(is_large)
    .offloaded_if(is_slow)
}

pub fn delete(state: &StatefulSetWithPods<'_>, pod: &Pod) -> Action {
    let write_events = write_events(
        state.set,
        "Delete",
        pod,
        ("SuccessfulDelete", "FailedDelete"),
    );
    Action::delete(pod).with_events(write_events)
}

/// The Events that report the success and the failure of creating or deleting a pod.
fn write_events(
    set: &StatefulSet,
    verb: &str,
    pod: &Pod,
    (success_reason, failure_reason): (&'static str, &'static str),
) -> WriteEvents {
    let about = format!(
        "{verb} Pod {} in StatefulSet {}",
        pod.metadata.name(),
        set.metadata.name()
    );
    WriteEvents {
        about: reference(set),
        on_success: (success_reason, format!("{about} successful")),
        on_failure: (failure_reason, format!("{about} failed error: {{error}}")),
    }
}
