//! Replaces pods that have an old template, from the highest ordinal down to the partition, within `maxUnavailable`.
//!
//! Follows `updateStatefulSetAfterInvariantEstablished` of `pkg/controller/statefulset/stateful_set_control.go`.
//!
//! `state.pods` is keyed by ordinal, and `state.update` is the revision with the newest template. A
//! pod is *healthy* if it is available and not terminating.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::manage::delete;
use super::{StatefulSetWithPods, has_revision, member, recovery};
use crate::engine::writes::action::Plan;
use crate::query::outline::Outline;
use crate::workload::pods;
use crate::workload::scaling::resolve;

pub fn decide(state: &StatefulSetWithPods<'_>, plan: &mut Plan) {
    // With the strategy `OnDelete`, there is no rolling update.
    let Some(rolling) = state.rolling_update() else {
        return;
    };
    let range = state.ordinal_range();
    let wanted = usize::try_from(range.end - range.start).unwrap_or(0);
    let one = IntOrString::Int(1);
    let max_unavailable = rolling.max_unavailable.as_ref().unwrap_or(&one);
    let round_up = false;
    let max_unavailable = resolve(
        Some(max_unavailable),
        state.spec.replicas.unwrap_or(1),
        round_up,
    );
    let max_unavailable = usize::try_from(max_unavailable).unwrap_or(0).max(1);

    let healthy = state.pods.range(range.clone());
    let healthy = healthy.filter(|(_, pod)| state.is_healthy(pod)).count();
    let unavailable = wanted.saturating_sub(healthy);

    let partition = range.start + i64::from(rolling.partition.unwrap_or(0));
    let old = state.pods.range(partition.min(range.end)..range.end).rev();
    let old = old.filter(|(_, pod)| !has_revision(pod, &state.update) && pods::is_active(pod));
    // Skip a pod that would be created again from the revision that it already has. It would
    // otherwise be replaced again and again.
    let old =
        old.filter(|(ordinal, pod)| !has_revision(pod, member::revision_for(state, **ordinal)));
    let (healthy, broken): (Vec<&Outline<Pod>>, Vec<&Outline<Pod>>) = old
        .map(|(_, pod)| pod)
        .partition(|pod| state.is_healthy(pod));
    // Some broken pods are replaced regardless of `maxUnavailable`. This concerns only the policy
    // `Parallel`: with `OrderedReady`, this function runs only when all pods are healthy.
    let broken = recovery::replaceable(state, broken);
    let within_limit = healthy
        .into_iter()
        .take(max_unavailable.saturating_sub(unavailable));
    let replaced = broken.into_iter().chain(within_limit);
    plan.actions.extend(replaced.map(|pod| delete(state, pod)));
}
