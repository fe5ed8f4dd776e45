//! Has the pods that a StatefulSet asks for, one after the other or all at once, and takes away what is too much.
//!
//! Follows `processReplica` and `processCondemned` of `pkg/controller/statefulset/stateful_set_control.go`.

use caravel_api::{Kind, ObjectMetaExt};
use caravel_store::Undecodable;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;

use super::claims::{self, Claims};
use super::{Stateful, is_going, is_of, member, recovery};
use crate::engine::action::{Action, Note, Plan, reference};
use crate::engine::deferred::BURST;
use crate::workload::{backoff, pods};

/// Can an update go on after this?
pub fn decide(stateful: &Stateful<'_>, plan: &mut Plan) -> Result<bool, Undecodable> {
    Ok(
        !claims::release(stateful, plan)?
            && replicas(stateful, plan)?
            && condemned(stateful, plan)?,
    )
}

fn replicas(stateful: &Stateful<'_>, plan: &mut Plan) -> Result<bool, Undecodable> {
    let ordered = stateful.is_ordered();
    // Pods and claims that this plan may still create or wait for.
    let mut room = BURST;
    for ordinal in stateful.range() {
        if room == 0 {
            return Ok(false);
        }
        let Some(pod) = stateful.pods.get(&ordinal) else {
            if claims::prepare(stateful, ordinal, &mut room, plan)? == Claims::Ready {
                if is_name_taken(stateful, ordinal) {
                    // The refusal is reported and retried, and stops no other pod.
                    plan.isolate([create(stateful, ordinal)]);
                } else {
                    plan.push(create(stateful, ordinal));
                }
            }
            room = room.saturating_sub(1);
            if ordered {
                return Ok(false);
            }
            continue;
        };
        if pods::is_terminal(pod) {
            // A new template may be the remedy.
            let is_outdated = !is_of(pod, member::revision_for(stateful, ordinal));
            if !is_going(pod)
                && (is_outdated
                    || backoff::REPLICAS.try_replace(plan, pod.metadata.name(), stateful.now))
            {
                plan.push(delete(stateful, pod));
            }
            if ordered {
                return Ok(false);
            }
            continue;
        }
        if pods::phase(pod) == "Pending" && !is_going(pod) {
            claims::prepare(stateful, ordinal, &mut room, plan)?;
        }
        claims::retain(stateful, ordinal, plan)?;
        if ordered && !stateful.is_well(pod) {
            if recovery::is_stuck(stateful, ordinal, pod) {
                plan.push(delete(stateful, pod));
            }
            return Ok(false);
        }
        plan.actions.extend(member::identify(pod, ordinal));
    }
    Ok(true)
}

/// Pods whose number the set no longer wants go, the highest first.
fn condemned(stateful: &Stateful<'_>, plan: &mut Plan) -> Result<bool, Undecodable> {
    let range = stateful.range();
    let condemned = stateful.pods.iter().rev();
    let condemned = condemned.filter(|(ordinal, _)| !range.contains(ordinal));
    for (ordinal, _) in condemned.clone() {
        claims::retain(stateful, *ordinal, plan)?;
    }
    // In order, all others are well by now; one that is not may go, so that it holds up nothing.
    // A finished pod never becomes ready, so it neither waits nor is waited for.
    let mut unwell = condemned
        .clone()
        .filter(|(_, pod)| !stateful.is_well(pod) && !pods::is_terminal(pod));
    let first_unwell = unwell.next_back().map(|(ordinal, _)| *ordinal);
    for (ordinal, pod) in condemned {
        let ordered = stateful.is_ordered();
        if is_going(pod) {
            if ordered {
                return Ok(false);
            }
            continue;
        }
        let may_recover = !stateful.is_available(pod) && !pods::is_terminal(pod);
        if ordered && may_recover && first_unwell != Some(*ordinal) {
            return Ok(false);
        }
        plan.push(delete(stateful, pod));
        if ordered {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_name_taken(stateful: &Stateful<'_>, ordinal: i64) -> bool {
    let name = member::name(stateful.set, ordinal);
    let key = Pod::resource_type().key(stateful.set.metadata.namespace(), &name);
    stateful.cluster.entry(&key).is_some()
}

fn create(stateful: &Stateful<'_>, ordinal: i64) -> Action {
    let set = stateful.shared.clone();
    let revision = member::revision_for(stateful, ordinal).clone();
    let is_large = revision.is_large();
    Action::create_later(move || {
        let pod = member::pod(&set, &revision.whole(), ordinal);
        let note = note(&set, "Create", &pod, ("SuccessfulCreate", "FailedCreate"));
        Action::create(&pod).noted(note)
    })
    .large_if(is_large)
}

pub fn delete(stateful: &Stateful<'_>, pod: &Pod) -> Action {
    let note = note(
        stateful.set,
        "Delete",
        pod,
        ("SuccessfulDelete", "FailedDelete"),
    );
    Action::delete(pod).noted(note)
}

fn note(set: &StatefulSet, verb: &str, pod: &Pod, reasons: (&'static str, &'static str)) -> Note {
    let about = format!(
        "{verb} Pod {} in StatefulSet {}",
        pod.metadata.name(),
        set.metadata.name()
    );
    Note {
        about: reference(set),
        done: (reasons.0, format!("{about} successful")),
        failed: (reasons.1, format!("{about} failed error: {{error}}")),
    }
}
