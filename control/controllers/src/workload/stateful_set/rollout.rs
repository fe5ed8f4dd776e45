//! Replaces pods that have an old template, from the highest ordinal down to the partition, within `maxUnavailable`.
//!
//! Follows `updateStatefulSetAfterInvariantEstablished` of `pkg/controller/statefulset/stateful_set_control.go`.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::manage::delete;
use super::{Stateful, has_revision, member, recovery};
use crate::engine::action::Plan;
use crate::query::outline::Outline;
use crate::workload::pods;
use crate::workload::scaling::resolve;

pub fn decide(stateful: &Stateful<'_>, plan: &mut Plan) {
    let Some(rolling) = stateful.rolling() else {
        return;
    };
    let range = stateful.range();
    let wanted = usize::try_from(range.end - range.start).unwrap_or(0);
    let one = IntOrString::Int(1);
    let most = rolling.max_unavailable.as_ref().unwrap_or(&one);
    let most = resolve(Some(most), stateful.spec.replicas.unwrap_or(1), false);
    let most = usize::try_from(most).unwrap_or(0).max(1);

    let healthy = stateful.pods.range(range.clone());
    let healthy = healthy.filter(|(_, pod)| stateful.is_healthy(pod)).count();
    let unavailable = wanted.saturating_sub(healthy);

    let first = range.start + i64::from(rolling.partition.unwrap_or(0));
    let old = stateful.pods.range(first.min(range.end)..range.end).rev();
    let old = old.filter(|(_, pod)| !has_revision(pod, &stateful.update) && pods::is_active(pod));
    // A pod that would come back with the same revision would be replaced without end.
    let old =
        old.filter(|(ordinal, pod)| !has_revision(pod, member::revision_for(stateful, **ordinal)));
    let (healthy, broken): (Vec<&Outline<Pod>>, Vec<&Outline<Pod>>) = old
        .map(|(_, pod)| pod)
        .partition(|pod| stateful.is_healthy(pod));
    // Only a parallel set gets here with unavailable pods.
    let broken = recovery::replaceable(stateful, broken);
    let more = healthy.into_iter().take(most.saturating_sub(unavailable));
    let replaced = broken.into_iter().chain(more);
    plan.actions
        .extend(replaced.map(|pod| delete(stateful, pod)));
}
