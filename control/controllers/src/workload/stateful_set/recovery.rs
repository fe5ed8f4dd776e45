//! Replaces a broken pod of an outdated template, which would otherwise block a StatefulSet for ever.
//!
//! For example, a rollout gives pod 2 an image that cannot be pulled, and the user rolls back.
//! Upstream waits for that pod to become ready even after the rollback, until somebody deletes it.
//! This module replaces the pod automatically. It holds back if the newest template is failing in
//! another pod, because the replacement would then fail too. A pod that is briefly unready in the
//! middle of a rollout is left alone.
//!
//! As in a StatefulSet's status, the *update* revision has the newest template, and the *current*
//! revision has the template from before the rollout. A pod with neither revision is from a rollout
//! that was abandoned. A pod is *healthy* if it is available and not terminating.

use caravel_api::time;
use k8s_openapi::api::core::v1::Pod;

use super::{StatefulSetWithPods, has_revision, is_terminating};
use crate::query::outline::Outline;
use crate::workload::pods;

/// An unready pod counts as never ready if its Ready condition last changed at most this many
/// seconds after the pod's start. That change only initialised the condition to false.
const START_SECONDS: i64 = 2;

/// Whether `pod` should be deleted, so that it is recreated from the newest template. `pod` is the
/// unavailable pod with the lowest ordinal.
pub fn is_stuck(state: &StatefulSetWithPods<'_>, ordinal: i64, pod: &Pod) -> bool {
    // The update strategy `OnDelete` has no rolling update, and replaces no pod.
    let Some(rolling) = state.rolling_update() else {
        return false;
    };
    let ordinals = state.ordinal_range();
    let partition = ordinals.start + i64::from(rolling.partition.unwrap_or(0));
    // The pod is not stuck if it is exempt from the rollout, is already being replaced, is ready,
    // or already has the newest template.
    if ordinal < partition
        || is_terminating(pod)
        || pods::is_ready(pod)
        || has_revision(pod, &state.update)
    {
        return false;
    }
    // A rollout proceeds downwards, so the pods with higher ordinals show whether the newest
    // template works.
    let mut higher = state
        .pods
        .range(ordinal + 1..ordinals.end)
        .map(|(_, pod)| pod);
    let is_updated = |pod: &Pod| has_revision(pod, &state.update);
    if has_revision(pod, &state.current) {
        // The pod has the template from before the rollout, so it may be only briefly unready.
        // Replace it only if it cannot start, and the rollout would update it next anyway.
        cannot_start(pod) && higher.all(|pod| is_updated(pod) && state.is_healthy(pod))
    } else {
        // The pod is from an abandoned rollout. Replace it if the newest template can be trusted:
        // either the set was rolled back to that template, or all higher pods with it are healthy.
        is_rollback(state) || higher.all(|pod| !is_updated(pod) || state.is_healthy(pod))
    }
}

/// Selects the pods of a `Parallel` set that may be replaced even beyond `maxUnavailable`.
/// `unavailable` has the unavailable pods with an outdated template.
///
/// A pod that is ready, though not yet for `minReadySeconds`, is kept because it serves requests.
/// While the newest template is failing, only the pods that cannot start are replaced, because the
/// others may recover.
pub fn replaceable<'a>(
    state: &StatefulSetWithPods<'_>,
    mut unavailable: Vec<&'a Outline<Pod>>,
) -> Vec<&'a Outline<Pod>> {
    let mut set_pods = state.pods.range(state.ordinal_range());
    let is_newest_template_failing = !is_rollback(state)
        && set_pods.any(|(_, pod)| has_revision(pod, &state.update) && !state.is_healthy(pod));
    unavailable
        .retain(|pod| !pods::is_ready(pod) && (!is_newest_template_failing || cannot_start(pod)));
    unavailable
}

/// Whether the set's newest template is the one from before the rollout.
fn is_rollback(state: &StatefulSetWithPods<'_>) -> bool {
    state.current.metadata.name == state.update.metadata.name
}

/// Whether the pod is pending, is crash looping, or has never been ready.
fn cannot_start(pod: &Pod) -> bool {
    let Some(status) = &pod.status else {
        return true;
    };
    let crashes = status.container_statuses.iter().flatten().any(|container| {
        let waiting = container
            .state
            .as_ref()
            .and_then(|state| state.waiting.as_ref());
        waiting.is_some_and(|waiting| waiting.reason.as_deref() == Some("CrashLoopBackOff"))
    });
    let unready_since =
        pods::condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
    let never_ready = match (unready_since, &status.start_time) {
        (Some(since), Some(start)) => since.0 <= time::after(start.0, START_SECONDS),
        _ => false,
    };
    pods::phase(pod) == "Pending" || crashes || never_ready
}
