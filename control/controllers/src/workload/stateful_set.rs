//! The StatefulSet controller. Each pod has an ordinal, which determines its name, its host name
//! and its PersistentVolumeClaims. The claims outlive the pod.
//!
//! Follows `pkg/controller/statefulset`. An ordinal never has two pods, because the API refuses to
//! create a second pod with the same name.
//!
//! A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order. A
//! write that fails stops the rest of the plan, unless it was added as *isolated*. An `Outline` is
//! a copy of an object without its large fields.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use caravel_api::{ObjectMetaExt, ObjectName, Selector};
use caravel_store::{Index, Undecodable};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetSpec,
    StatefulSetStatus,
};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan};
use crate::query::namespaces::{self, is_active};
use crate::query::outline::Outline;
use crate::query::selectors::Selects;
use crate::workload::adoption::controller_or_adopters;
use crate::workload::revision::{self, RevisionSpec, Revisions, SyncResult};
use crate::workload::{adoption, backoff, pods};

mod claims;
mod manage;
mod member;
mod recovery;
mod rollout;
mod status;
#[cfg(test)]
mod tests;

pub const CONTROLLER: Controller = Controller {
    name: "statefulset",
    identity: IDENTITY,
    workers: 5,
    // Each handler returns the keys to enqueue when an object of that kind changes.
    wakes: &[
        on::<StatefulSet>(itself),
        namespaces::on_activity_change::<StatefulSet>(),
        on::<Pod>(controller_or_adopters::<StatefulSet>).if_any::<StatefulSet>(),
        on::<ControllerRevision>(controller_or_adopters::<StatefulSet>),
        on::<PersistentVolumeClaim>(sets_of_claim),
    ],
    reconcile,
};

const IDENTITY: &str = "statefulset-controller";
/// The label in which a ControllerRevision has its hash. Pods name their revision in a different
/// label, `revision::HASH`.
const REVISION_HASH_LABEL: &str = "controller.kubernetes.io/hash";

/// Indexes StatefulSets by the names of their claims without the ordinal: `<template>-<set>`.
static BY_CLAIM_PREFIX: Index<StatefulSet> = Index::new(|set| {
    let name = set.metadata.name();
    let templates = set.spec.volume_claim_templates.iter().flatten();
    let templates = templates.map(|template| template.metadata.name());
    templates
        .map(|template| format!("{template}-{name}"))
        .collect()
});

/// Enqueues the sets that a claim may belong to. A claim need not have an owner reference, so the
/// sets are found by the claim's name.
fn sets_of_claim(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    let prefix = meta.name.rsplit_once('-').map_or("", |(prefix, _)| prefix);
    let sets = changed
        .cluster
        .lookup(&BY_CLAIM_PREFIX, Some(&meta.namespace), prefix);
    sets.map(|set| set.key.object()).collect()
}

/// A StatefulSet and its pods, as one reconcile sees them.
struct StatefulSetWithPods<'a> {
    cluster: &'a Cluster,
    set: &'a StatefulSet,
    /// The same set, for the closures that build pods and claims only when their writes are sent.
    shared: Arc<StatefulSet>,
    spec: &'a StatefulSetSpec,
    /// The revision in `status.currentRevision`, from which pods below the partition are created.
    current: Outline<ControllerRevision>,
    /// The revision of `spec.template`.
    update: Outline<ControllerRevision>,
    pods: BTreeMap<i64, Outline<Pod>>,
    /// The highest ordinal in range whose pod has the revision `current` and is not terminating. A
    /// rollout proceeds from the highest ordinal downwards, so this is how far it has come.
    highest_current: Option<i64>,
    now: Timestamp,
}

impl StatefulSetWithPods<'_> {
    /// The ordinals that should have a pod.
    fn ordinal_range(&self) -> Range<i64> {
        let start = self.spec.ordinals.as_ref();
        let start = i64::from(start.and_then(|ordinals| ordinals.start).unwrap_or(0));
        start..start + i64::from(self.spec.replicas.unwrap_or(1).max(0))
    }

    /// Whether the pod management policy is `OrderedReady`, under which each pod waits until the previous one is
    /// available.
    fn is_ordered(&self) -> bool {
        self.spec.pod_management_policy.as_deref() != Some("Parallel")
    }

    /// The parameters of the rolling update, or `None` for the strategy `OnDelete`.
    fn rolling_update(&self) -> Option<RollingUpdateStatefulSetStrategy> {
        let strategy = self.spec.update_strategy.clone().unwrap_or_default();
        let rolls = strategy.type_.as_deref() != Some("OnDelete");
        rolls.then(|| strategy.rolling_update.unwrap_or_default())
    }

    fn is_available(&self, pod: &Pod) -> bool {
        let seconds = self.spec.min_ready_seconds.unwrap_or(0);
        pods::phase(pod) == "Running"
            && pods::available_at(pod, seconds).is_some_and(|at| at <= self.now)
    }

    /// Whether the pod is available and not terminating.
    fn is_healthy(&self, pod: &Pod) -> bool {
        !is_terminating(pod) && self.is_available(pod)
    }
}

fn is_terminating(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// The name of the revision that a pod was created from.
fn revision_of(pod: &Pod) -> &str {
    let labels = pod.metadata.labels.as_ref();
    labels
        .and_then(|labels| labels.get(revision::HASH))
        .map_or("", String::as_str)
}

fn has_revision(pod: &Pod, revision: &ControllerRevision) -> bool {
    revision.metadata.name.as_deref() == Some(revision_of(pod))
}

/// Reconciles one StatefulSet:
///
/// 1. Adopt and release pods, and record the template as a ControllerRevision. If either needs a
///    write, the later steps are left to the next reconcile.
/// 2. Release misnamed pods, and delete unused revisions (`prune_history`).
/// 3. Create missing pods and delete surplus ones (`manage::decide`).
/// 4. If step 3 has nothing to wait for, replace pods of old templates (`rollout::decide`).
/// 5. Update the status.
///
/// Steps 2 to 4 are skipped while the set or its namespace is being deleted.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(set) = cluster.get::<StatefulSet>(key)? else {
        return Ok(Plan::nothing());
    };
    let spec = &set.spec;
    let selector = set.selector();
    let ordinal = |pod: &Pod| member::ordinal(&set, pod.metadata.name());
    let candidates = adoption::candidates::<Pod, _>(cluster, &*set, &selector);
    let (members, misnamed): (Vec<_>, Vec<_>) = candidates
        .into_iter()
        .partition(|pod| ordinal(pod).is_some());
    // Step 1. `adoption::claim` decides which pods the set owns. It is unrelated to volume claims.
    let adopt_any = |_: &Pod| true;
    let ownership = adoption::claim(members, &*set, &selector, adopt_any);
    if !ownership.actions.is_empty() {
        return Ok(Plan::of(ownership.actions));
    }
    let is_deleting =
        set.metadata.deletion_timestamp.is_some() || !is_active(cluster, &key.namespace);
    let old_status = set.status.clone().unwrap_or_default();
    let wanted = RevisionSpec {
        selector: &selector,
        template: &spec.template,
        collisions: old_status.collision_count,
        label: REVISION_HASH_LABEL,
        max_name: crate::names::MAX_LABEL,
    };
    // `Revisions::current` is the revision of `spec.template`. A StatefulSet calls that its
    // *update* revision, so it is named `update` from here on.
    let Revisions {
        current: update,
        old,
    } = match revision::sync(cluster, &*set, &wanted) {
        SyncResult::Ready(revisions) => revisions,
        // While the set or its namespace is being deleted, the revisions may be deleted before the
        // pods, and must not be created again. The status needs only their names.
        _ if is_deleting => Revisions {
            current: placeholder(old_status.update_revision.clone()),
            old: vec![placeholder(old_status.current_revision.clone())],
        },
        SyncResult::WritesNeeded(actions) => return Ok(Plan::of(actions)),
        // Another template's revision has the same name. A higher count gives a different hash.
        SyncResult::Collision => {
            let collision_count = Some(old_status.collision_count.unwrap_or(0) + 1);
            let status = StatefulSetStatus {
                collision_count,
                ..old_status
            };
            return Ok(Plan::of(vec![status::write(&set, status)]));
        }
    };
    // The status names the current revision. If no old revision has that name, no rollout is in
    // progress, and the update revision is also the current one.
    let is_current = |revision: &&Outline<ControllerRevision>| {
        revision.metadata.name.is_some() && revision.metadata.name == old_status.current_revision
    };
    let mut state = StatefulSetWithPods {
        cluster,
        set: &set,
        shared: set.clone(),
        spec,
        current: old.iter().find(is_current).unwrap_or(&update).clone(),
        update,
        pods: ownership
            .owned
            .into_iter()
            .filter_map(|pod| Some((ordinal(&pod)?, pod)))
            .collect(),
        highest_current: None,
        now: context.now,
    };
    state.highest_current = state
        .pods
        .range(state.ordinal_range())
        .rfind(|(_, pod)| !is_terminating(pod) && has_revision(pod, &state.current))
        .map(|(ordinal, _)| *ordinal);
    let mut plan = Plan::nothing();
    // The back-off counts recent attempts across reconciles, so copy the counts into the new plan.
    plan.counters = backoff::REPLICAS.recent_attempts(context);
    if !is_deleting {
        // Release the owned pods whose names are not `<set>-<ordinal>`. `claim` releases the pods
        // that the selector does not match, and this selector matches none.
        let adopt_none = |_: &Pod| false;
        let released = adoption::claim(misnamed, &*set, &Selector::nothing(), adopt_none);
        plan.isolate(released.actions);
        plan.isolate(prune_history(&state, &old));
        let may_roll_out = manage::decide(&state, &mut plan)?;
        if may_roll_out {
            rollout::decide(&state, &mut plan);
        }
    }
    let status = status::decide(&state, &mut plan);
    if status != old_status {
        // After a refused write, the status is written first instead of last. Otherwise a write
        // that is refused in every reconcile would keep the status from ever being written.
        let goes_first = !context.last.refused.is_empty();
        plan.push_status(status::write(&set, status), goes_first);
    }
    Ok(plan)
}

/// A revision that has only a name.
fn placeholder(name: Option<String>) -> Outline<ControllerRevision> {
    let mut revision = ControllerRevision::default();
    revision.metadata.name = name;
    revision.into()
}

/// Deletes the oldest revisions that neither the set nor a pod uses, beyond `revisionHistoryLimit`.
fn prune_history(
    state: &StatefulSetWithPods<'_>,
    old: &[Outline<ControllerRevision>],
) -> Vec<Action> {
    let is_live = |revision: &ControllerRevision| {
        revision.metadata.name == state.current.metadata.name
            || state.pods.values().any(|pod| has_revision(pod, revision))
    };
    let unused: Vec<_> = old.iter().filter(|old| !is_live(old)).cloned().collect();
    match state.spec.revision_history_limit {
        // A negative limit keeps all revisions.
        Some(..0) => Vec::new(),
        limit => revision::expire(&unused, limit, |_| false),
    }
}
