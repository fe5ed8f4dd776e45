//! Computes the replicas of each of a Deployment's ReplicaSets, during a rolling update and after scaling.
//!
//! Follows `pkg/controller/deployment/{rolling,recreate,sync}.go` and `util/deployment_util.go`.
//!
//! `Rollout` is the Deployment with its ReplicaSets (*sets*), as one reconcile edits them. The
//! *new* ReplicaSet has the Deployment's current template, and all others are *old*. A set is
//! identified by its index in `Rollout::sets`.
//!
//! The Deployment controller has three entry points here:
//!
//! - [`roll`] takes one step of a rolling update.
//! - [`stop_old`] and then [`scale_new`] are the two steps of Recreate.
//! - [`scale`] applies a change of `spec.replicas`.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use crate::workload::deployment::Rollout;
use crate::workload::history;

/// The Deployment's `spec.replicas`.
pub fn wanted(deployment: &Deployment) -> i32 {
    deployment.spec.replicas.unwrap_or(1)
}

pub fn replicas(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

pub fn available(set: &ReplicaSet) -> i32 {
    set.status
        .as_ref()
        .and_then(|status| status.available_replicas)
        .unwrap_or(0)
}

/// Whether the set's status was computed from its current spec.
pub fn is_observed(set: &ReplicaSet) -> bool {
    let status = set.status.as_ref();
    status.and_then(|status| status.observed_generation) >= set.metadata.generation
}

/// The number of available pods that the set will keep. A rolling update may rely only on these
/// when it deletes other pods. The status alone is not enough: after a scale-down, it still counts
/// the pods that are being deleted, even if its `observedGeneration` is current.
fn staying_available(set: &ReplicaSet) -> i32 {
    if is_observed(set) {
        available(set).min(replicas(set))
    } else {
        0
    }
}

pub fn status_replicas(set: &ReplicaSet) -> i32 {
    set.status.as_ref().map_or(0, |status| status.replicas)
}

pub fn is_rolling(deployment: &Deployment) -> bool {
    deployment
        .spec
        .strategy
        .as_ref()
        .and_then(|strategy| strategy.type_.as_deref())
        .unwrap_or("RollingUpdate")
        == "RollingUpdate"
}

/// Resolves a number or a percentage of `total`. The default is 25%.
pub fn resolve(value: Option<&IntOrString>, total: i32, round_up: bool) -> i32 {
    let percent = match value {
        Some(IntOrString::Int(number)) => return (*number).max(0),
        Some(IntOrString::String(text)) => text.trim_end_matches('%').parse::<i64>().unwrap_or(0),
        None => 25,
    };
    let hundredths = percent.saturating_mul(i64::from(total));
    let number = if round_up {
        hundredths.saturating_add(99).div_euclid(100)
    } else {
        hundredths.div_euclid(100)
    };
    i32::try_from(number).unwrap_or(i32::MAX).max(0)
}

/// Returns `maxSurge` and `maxUnavailable` as numbers of pods, which are never both zero (upstream's
/// `ResolveFenceposts`).
pub fn fenceposts(deployment: &Deployment) -> (i32, i32) {
    let rolling = deployment
        .spec
        .strategy
        .as_ref()
        .and_then(|strategy| strategy.rolling_update.as_ref());
    let wanted = wanted(deployment);
    let surge = resolve(
        rolling.and_then(|rolling| rolling.max_surge.as_ref()),
        wanted,
        true,
    );
    let unavailable = resolve(
        rolling.and_then(|rolling| rolling.max_unavailable.as_ref()),
        wanted,
        false,
    );
    if surge == 0 && unavailable == 0 {
        (0, 1)
    } else {
        (surge, unavailable)
    }
}

pub fn max_surge(deployment: &Deployment) -> i32 {
    if is_rolling(deployment) {
        fenceposts(deployment).0
    } else {
        0
    }
}

pub fn max_unavailable(deployment: &Deployment) -> i32 {
    if !is_rolling(deployment) || wanted(deployment) == 0 {
        return 0;
    }
    fenceposts(deployment).1.min(wanted(deployment))
}

/// How many replicas the new set may have now. That set has `current` replicas, and all sets
/// together have `total`.
pub fn new_set_replicas(deployment: &Deployment, total: i32, current: i32) -> i32 {
    let wanted = wanted(deployment);
    if !is_rolling(deployment) {
        return wanted;
    }
    let room = wanted.saturating_add(max_surge(deployment)) - total;
    if room <= 0 {
        current
    } else {
        current + room.min(wanted - current)
    }
}

/// Takes one step of a rolling update: scales the new set up, or else old sets down. Returns whether anything was
/// scaled.
pub fn roll(rollout: &mut Rollout<'_>) -> bool {
    scale_new(rollout) || scale_old_down(rollout)
}

/// Scales the new set as far as `maxSurge` allows, or to its full size for Recreate. Returns
/// whether it was scaled.
pub fn scale_new(rollout: &mut Rollout<'_>) -> bool {
    let total = rollout.total_spec_replicas();
    let wanted = wanted(rollout.deployment);
    let Some(new) = rollout.new else { return false };
    let current = replicas(&rollout.sets[new].object);
    let target = if current >= wanted {
        wanted
    } else {
        new_set_replicas(rollout.deployment, total, current)
    };
    rollout.scale(new, target)
}

/// Scales old sets down, oldest first, as far as `maxUnavailable` allows. Returns whether any was
/// scaled.
///
/// ```text
/// 10 replicas and a maxUnavailable of 2: at least 8 pods must stay available
/// old set: 8 replicas, 7 available       new set: 5 replicas, 2 available
/// 1. remove unavailable old replicas: there is 1, and the limit is 2              8 -> 7
///    (limit = 13 replicas - 8 that must stay - 3 new unavailable ones)
/// 2. remove spare replicas: 7 + 2 pods are available, so 1 is spare               7 -> 6
/// ```
fn scale_old_down(rollout: &mut Rollout<'_>) -> bool {
    let old = rollout.old_by_age();
    let old_total: i32 = old
        .iter()
        .map(|at| replicas(&rollout.sets[*at].object))
        .fold(0, i32::saturating_add);
    let Some(new) = rollout.new else { return false };
    if old_total == 0 {
        return false;
    }
    let min_available = wanted(rollout.deployment) - max_unavailable(rollout.deployment);
    let new_set = &rollout.sets[new].object;
    let new_unavailable = replicas(new_set) - staying_available(new_set);
    // The new set's unavailable pods may never become available, so they must not be counted as
    // replacements for old pods.
    let max_scale_down = rollout.total_spec_replicas() - min_available - new_unavailable;
    if max_scale_down <= 0 {
        return false;
    }
    let removed_unavailable = remove_unavailable(rollout, &old, max_scale_down);
    let removed_spare = remove_spare(rollout, &old, min_available);
    removed_unavailable || removed_spare
}

/// Removes up to `max_scale_down` unavailable replicas from the `old` sets, which does not reduce
/// availability. Returns whether any was removed.
fn remove_unavailable(rollout: &mut Rollout<'_>, old: &[usize], max_scale_down: i32) -> bool {
    let mut scaled_down = 0;
    for at in old {
        let set = &rollout.sets[*at].object;
        let (current, healthy) = (replicas(set), available(set));
        if scaled_down >= max_scale_down {
            break;
        }
        if current > healthy && is_observed(set) {
            let reduction = (max_scale_down - scaled_down).min(current - healthy);
            rollout.scale(*at, current - reduction);
            scaled_down += reduction;
        }
    }
    scaled_down > 0
}

/// Removes replicas from the `old` sets as long as `min_available` pods stay available. Returns
/// whether any was removed.
fn remove_spare(rollout: &mut Rollout<'_>, old: &[usize], min_available: i32) -> bool {
    let mut spare = rollout
        .sets
        .iter()
        .map(|set| staying_available(&set.object))
        .fold(0, i32::saturating_add)
        - min_available;
    let mut scaled = false;
    for at in old {
        let current = replicas(&rollout.sets[*at].object);
        if spare <= 0 {
            break;
        }
        if current > 0 {
            let reduction = current.min(spare);
            rollout.scale(*at, current - reduction);
            spare -= reduction;
            scaled = true;
        }
    }
    scaled
}

/// Scales all old sets to zero, for Recreate and after a completed rollout. Returns whether any was scaled.
pub fn stop_old(rollout: &mut Rollout<'_>) -> bool {
    let mut scaled = false;
    for at in rollout.old_by_age() {
        scaled |= rollout.scale(at, 0);
    }
    scaled
}

/// Applies a change of `spec.replicas`. A set is *active* if it has replicas. There are three
/// cases:
///
/// 1. A single active set gets all replicas. If none is active, the new set gets them, or else the
///    newest old one.
/// 2. If the new set already has all replicas available, the old sets are scaled to zero.
/// 3. In the middle of a rolling update, the active sets are scaled in proportion to their sizes.
///
/// ```text
/// 4 -> 8 replicas with a maxSurge of 1: the allowed total grows from 5 to 9
/// a set of 3 becomes round(3 * 9/5) = 5, and a set of 2 becomes round(2 * 9/5) = 4
/// ```
pub fn scale(rollout: &mut Rollout<'_>) {
    let deployment = rollout.deployment;
    let wanted = wanted(deployment);
    let active: Vec<usize> = (0..rollout.sets.len())
        .filter(|at| replicas(&rollout.sets[*at].object) > 0)
        .collect();
    let single = match active.as_slice() {
        [] => rollout.new.or_else(|| rollout.newest_old()),
        [one] => Some(*one),
        _ => None,
    };
    if let Some(at) = single {
        // The set's annotation must be updated to `spec.replicas` too. Until then, the controller
        // takes the Deployment to be scaling, and does not continue its rollout.
        let wanted_at_last_scaling =
            history::annotation_number(&rollout.sets[at].object, history::DESIRED_REPLICAS);
        if active.is_empty() || wanted_at_last_scaling == Some(wanted) {
            // This changes nothing if the set already has the right size.
            rollout.scale(at, wanted);
        } else {
            // Unlike `scale`, `rescale` updates the annotation even if the set's size is right.
            rollout.rescale(at, wanted);
        }
        return;
    }
    if rollout
        .new
        .is_some_and(|new| is_saturated(deployment, &rollout.sets[new].object))
    {
        stop_old(rollout);
        return;
    }
    if is_rolling(deployment) && !active.is_empty() {
        scale_proportionally(rollout, active);
    }
}

/// Divides the Deployment's replicas, plus `maxSurge`, among the `active` sets by their sizes.
fn scale_proportionally(rollout: &mut Rollout<'_>, mut active: Vec<usize>) {
    let deployment = rollout.deployment;
    let wanted = wanted(deployment);
    let total: i32 = active
        .iter()
        .map(|at| replicas(&rollout.sets[*at].object))
        .fold(0, i32::saturating_add);
    let allowed = if wanted > 0 {
        wanted.saturating_add(max_surge(deployment))
    } else {
        0
    };
    // `to_add` is negative in a scale-down.
    let to_add = allowed - total;
    // Order the sets by size, largest first. Of equally large sets, the newest grows first and the
    // oldest shrinks first, so they are sorted by age before the stable sort by size.
    active.sort_by_key(|at| {
        let set = &rollout.sets[*at].object;
        (history::created(set), set.metadata.name.clone())
    });
    if to_add > 0 {
        active.reverse();
    }
    active.sort_by_key(|at| -replicas(&rollout.sets[*at].object));
    let mut added = 0;
    let mut sizes = Vec::new();
    for at in &active {
        let set = &rollout.sets[*at].object;
        let share = if to_add == 0 {
            0
        } else {
            limited_share(set, deployment, to_add, added)
        };
        added += share;
        sizes.push(replicas(set) + share);
    }
    // The largest set gets what the rounding has left over.
    if to_add != 0 {
        sizes[0] = sizes[0].saturating_add(to_add - added).max(0);
    }
    for (at, size) in active.into_iter().zip(sizes) {
        rollout.rescale(at, size);
    }
}

/// Whether the set alone has all of the Deployment's replicas, and they are available (upstream's `IsSaturated`).
fn is_saturated(deployment: &Deployment, set: &ReplicaSet) -> bool {
    let wanted = wanted(deployment);
    replicas(set) == wanted
        && is_observed(set)
        && available(set) == wanted
        && history::annotation_number(set, history::DESIRED_REPLICAS) == Some(wanted)
}

/// The set's share of `to_add`, limited to what remains after `added` (upstream's `GetReplicaSetProportion`).
fn limited_share(set: &ReplicaSet, deployment: &Deployment, to_add: i32, added: i32) -> i32 {
    if replicas(set) == 0 || to_add == added {
        return 0;
    }
    let share = proportional_change(set, deployment);
    if to_add > 0 {
        share.min(to_add - added)
    } else {
        share.max(to_add - added)
    }
}

/// The change in the set's size that keeps its share of the Deployment's maximum size.
fn proportional_change(set: &ReplicaSet, deployment: &Deployment) -> i32 {
    let wanted = wanted(deployment);
    if wanted == 0 {
        return -replicas(set);
    }
    let current_total = deployment
        .status
        .as_ref()
        .and_then(|status| status.replicas)
        .unwrap_or(0);
    // The annotation records the replicas plus `maxSurge` at the set's last scaling.
    let old_max_total = history::annotation_number(set, history::MAX_REPLICAS)
        .filter(|max| *max > 0)
        .unwrap_or(current_total);
    if old_max_total <= 0 {
        return 0;
    }
    let new_max_total = wanted.saturating_add(max_surge(deployment));
    let size = f64::from(replicas(set)) * f64::from(new_max_total) / f64::from(old_max_total);
    size.round() as i32 - replicas(set)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn fenceposts_round_as_upstream() {
        // Each case has `maxSurge`, `maxUnavailable`, the replicas, and both limits as numbers of
        // pods. `maxSurge` rounds up and `maxUnavailable` down. If both are 0, the latter is 1.
        for (surge, unavailable, wanted, expected) in [
            (json!("25%"), json!("25%"), 3, (1, 0)),
            (json!("25%"), json!("25%"), 10, (3, 2)),
            (json!(0), json!(0), 5, (0, 1)),
            (json!("0%"), json!("10%"), 5, (0, 1)),
            (json!(2), json!(1), 5, (2, 1)),
            (json!("100%"), json!("0%"), 4, (4, 0)),
        ] {
            let deployment: Deployment = serde_json::from_value(json!({"metadata": {}, "spec": {"replicas": wanted, "selector": {}, "template": {},
                "strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}}})).unwrap();
            assert_eq!(
                fenceposts(&deployment),
                expected,
                "{surge} {unavailable} of {wanted}"
            );
        }
    }
}
