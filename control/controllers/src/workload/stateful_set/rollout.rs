//! Replaces pods that have an old template, from the highest ordinal down to the partition, within `maxUnavailable`.
//!
//! Follows `updateStatefulSetAfterInvariantEstablished` of `pkg/controller/statefulset/stateful_set_control.go`.
//!
//! `Stateful` is the StatefulSet with its pods, as one reconcile sees them. Its `pods` are keyed by
//! ordinal, and `range()` is the range of ordinals that should have a pod. Its `update` is the
//! revision with the newest template. A pod is *healthy* if it is available and not terminating.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::manage::delete;
use super::{Stateful, has_revision, member, recovery};
use crate::engine::writes::action::Plan;
use crate::query::outline::Outline;
use crate::workload::pods;
use crate::workload::scaling::resolve;

pub fn decide(stateful: &Stateful<'_>, plan: &mut Plan) {
    // With the strategy `OnDelete`, there is no rolling update.
    let Some(rolling) = stateful.rolling() else {
        return;
    };
    let range = stateful.range();
    let wanted = usize::try_from(range.end - range.start).unwrap_or(0);
    let one = IntOrString::Int(1);
    let max_unavailable = rolling.max_unavailable.as_ref().unwrap_or(&one);
    let round_up = false;
    let max_unavailable = resolve(
        Some(max_unavailable),
        stateful.spec.replicas.unwrap_or(1),
        round_up,
    );
    let max_unavailable = usize::try_from(max_unavailable).unwrap_or(0).max(1);

    let healthy = stateful.pods.range(range.clone());
    let healthy = healthy.filter(|(_, pod)| stateful.is_healthy(pod)).count();
    let unavailable = wanted.saturating_sub(healthy);

    let partition = range.start + i64::from(rolling.partition.unwrap_or(0));
    let old = stateful
        .pods
        .range(partition.min(range.end)..range.end)
        .rev();
    let old = old.filter(|(_, pod)| !has_revision(pod, &stateful.update) && pods::is_active(pod));
    // Skip a pod that would be created again from the revision that it already has. It would
    // otherwise be replaced again and again.
    let old =
        old.filter(|(ordinal, pod)| !has_revision(pod, member::revision_for(stateful, **ordinal)));
    let (healthy, broken): (Vec<&Outline<Pod>>, Vec<&Outline<Pod>>) = old
        .map(|(_, pod)| pod)
        .partition(|pod| stateful.is_healthy(pod));
    // `replaceable` selects the broken pods that are replaced regardless of `maxUnavailable`. There
    // are broken pods only with the policy `Parallel`, because with `OrderedReady` this function is
    // called only when all pods are healthy.
    let broken = recovery::replaceable(stateful, broken);
    let within_limit = healthy
        .into_iter()
        .take(max_unavailable.saturating_sub(unavailable));
    let replaced = broken.into_iter().chain(within_limit);
    plan.actions
        .extend(replaced.map(|pod| delete(stateful, pod)));
}
