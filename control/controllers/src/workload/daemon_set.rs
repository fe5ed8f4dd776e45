//! Keeps a pod of a DaemonSet on each node that should have one.
//!
//! Follows `pkg/controller/daemon`. Each pod is pinned to its node by node affinity, and bound by
//! the scheduler. Templates are rolled out node by node, and recorded as ControllerRevisions.
//!
//! A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_store::Undecodable;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, WriteEvents, name_of, reference};
use crate::query::namespaces::{self, is_active};
use crate::query::outline::outlines;
use crate::query::selectors::Selects;
use crate::workload::adoption;
use crate::workload::adoption::controller_or_adopters;
use crate::workload::member::LazyPod;
use crate::workload::revision::{self, RevisionSpec, Revisions, SyncResult};

pub mod manage;
pub mod nodes;
pub mod rollout;

use nodes::{Fitness, Placements, target};

pub const CONTROLLER: Controller = Controller {
    name: "daemonset",
    identity: IDENTITY,
    workers: 2,
    wakes: &[
        on::<DaemonSet>(itself),
        namespaces::on_activity_change::<DaemonSet>(),
        on::<Pod>(controller_or_adopters::<DaemonSet>).if_any::<DaemonSet>(),
        on::<ControllerRevision>(controller_or_adopters::<DaemonSet>),
        on::<Node>(all_sets).if_any::<DaemonSet>(),
    ],
    reconcile,
};

const IDENTITY: &str = "daemonset-controller";
/// One plan creates at most this many pods, and deletes at most this many.
const BURST: usize = 250;

/// Enqueues every DaemonSet when a node is added or removed, or its labels or taints change.
fn all_sets(changed: &Changed<'_>) -> Vec<ObjectName> {
    let labels_and_taints = |entry: &Arc<caravel_store::Entry>| {
        let node = entry.decode::<Node>().ok()?;
        let taints = node.spec.as_ref().and_then(|spec| spec.taints.clone());
        Some((entry.meta.labels.clone(), taints))
    };
    let same = |before: &Arc<caravel_store::Entry>| {
        labels_and_taints(before) == labels_and_taints(changed.entry)
    };
    if !changed.deleted && changed.previous.is_some_and(same) {
        return Vec::new();
    }
    let sets = changed.cluster.list_small_kind::<DaemonSet>(None);
    sets.map(|set| name_of(&*set)).collect()
}

/// A node, whether it should run a pod of the DaemonSet, and the pods that it has.
pub struct NodePods<'a> {
    pub name: String,
    pub fitness: Fitness,
    /// Pods that are bound to the node come first, and otherwise the oldest come first.
    pub pods: Vec<LazyPod<'a>>,
}

/// A DaemonSet with its nodes and pods, as one reconcile sees them.
pub struct DaemonSetWithPods<'a> {
    pub set: &'a DaemonSet,
    /// The `controller-revision-hash` of pods that have the current template.
    pub hash: String,
    pub nodes: Vec<NodePods<'a>>,
    pub now: jiff::Timestamp,
}

impl DaemonSetWithPods<'_> {
    pub fn is_new(&self, pod: &LazyPod<'_>) -> bool {
        pod.entry.meta.labels.get(revision::HASH) == Some(&self.hash)
    }

    pub fn is_available(&self, pod: &LazyPod<'_>) -> bool {
        let seconds = self.set.spec.min_ready_seconds.unwrap_or(0);
        pod.summary
            .available_at(seconds)
            .is_some_and(|at| at <= self.now)
    }
}

/// The nodes to create a pod on, and the pods to delete.
#[derive(Default)]
pub struct PodChanges<'a> {
    pub create: Vec<String>,
    pub delete: Vec<LazyPod<'a>>,
}

impl PodChanges<'_> {
    fn is_empty(&self) -> bool {
        self.create.is_empty() && self.delete.is_empty()
    }
}

/// Reconciles one DaemonSet:
///
/// 1. Adopt and release pods, and record the template as a ControllerRevision. If either needs a
///    write, the later steps are left to the next reconcile.
/// 2. Decide which pods are missing, surplus or terminated (`manage::decide`).
/// 3. If there are none, replace pods of old templates (`rollout::decide`).
/// 4. Delete old revisions, and update the status.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(set) = cluster.get::<DaemonSet>(key)? else {
        return Ok(Plan::nothing());
    };
    if set.metadata.deletion_timestamp.is_some() || !is_active(cluster, &key.namespace) {
        return Ok(Plan::nothing());
    }
    let selector = set.selector();
    // `others` are the pods that the set may have to adopt or release. If there are such writes,
    // they are the whole plan.
    let (owned_pods, others) = LazyPod::all(cluster, (&set.metadata).into(), &selector);
    let candidates = outlines::<Pod, _>(others.into_iter().map(|pod| pod.entry));
    // The last argument lets the set adopt every pod that its selector matches.
    let claimed = adoption::claim(candidates, &*set, &selector, |_| true);
    if !claimed.actions.is_empty() {
        return Ok(Plan::of(claimed.actions));
    }
    let wanted = RevisionSpec {
        selector: &selector,
        template: &set.spec.template,
        collisions: set
            .status
            .as_ref()
            .and_then(|status| status.collision_count),
        label: revision::HASH,
        max_name: crate::names::MAX_NAME,
    };
    let revisions = match revision::sync(cluster, &*set, &wanted) {
        SyncResult::WritesNeeded(actions) => return Ok(Plan::of(actions)),
        SyncResult::Collision => {
            let mut status = set.status.clone().unwrap_or_default();
            status.collision_count = Some(status.collision_count.unwrap_or(0) + 1);
            return Ok(Plan::of(vec![with_status(&set, status)]));
        }
        SyncResult::Ready(revisions) => revisions,
    };
    let mut plan = Plan::nothing();
    // Carry over the back-off counters of the previous reconcile.
    plan.counters = super::backoff::DAEMONS.recent_attempts(context);
    let (nodes, strays) = group_by_node(cluster, &set, &owned_pods);
    let labels = revisions.current.metadata.labels.as_ref();
    let state = DaemonSetWithPods {
        set: &set,
        hash: labels
            .and_then(|labels| labels.get(revision::HASH).cloned())
            .unwrap_or_default(),
        nodes,
        now: context.now,
    };
    let mut changes = manage::decide(&state, &mut plan);
    changes.delete.extend(strays);
    // A rollout continues only when no pod has to be created or deleted for another reason.
    if changes.is_empty() && is_rolling(&set) {
        changes = rollout::decide(&state);
    }
    add_pod_actions(&state, changes, &mut plan);
    // A failed write stops the rest of the plan, unless the write is added with `isolate`.
    plan.isolate(delete_old_revisions(&state, &revisions, &owned_pods));
    requeue_when_available(&state, &mut plan);
    let status = status(&state);
    if set.status.as_ref() != Some(&status) {
        // If the previous plan failed, write the status first, so that another failure cannot
        // prevent it.
        plan.push_status(with_status(&set, status), !context.last.refused.is_empty());
    }
    Ok(plan)
}

fn is_rolling(set: &DaemonSet) -> bool {
    let strategy = set.spec.update_strategy.as_ref();
    strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
}

fn with_status(set: &DaemonSet, status: DaemonSetStatus) -> Action {
    let mut set = set.clone();
    set.status = Some(status);
    Action::update_status(&set)
}

/// Groups the set's pods by node. Also returns the unscheduled pods whose node no longer exists, which nothing else
/// would delete.
fn group_by_node<'a>(
    cluster: &Cluster,
    set: &DaemonSet,
    owned_pods: &[LazyPod<'a>],
) -> (Vec<NodePods<'a>>, Vec<LazyPod<'a>>) {
    let rules = nodes::Rules::of(set);
    let mut by_node: BTreeMap<String, Vec<LazyPod<'a>>> = BTreeMap::new();
    // A terminated pod that is being deleted only waits for its finalizers, and is ignored.
    let is_ignored = |pod: &LazyPod<'_>| pod.summary.is_terminal && pod.is_terminating();
    for pod in owned_pods.iter().filter(|pod| !is_ignored(pod)) {
        let pinned = || target(&*pod.decode()?).map(str::to_owned);
        if let Some(node) = pod.node().map(str::to_owned).or_else(pinned) {
            by_node.entry(node).or_default().push(*pod);
        }
    }
    let mut groups = Vec::new();
    // `Placements` has every node, reduced to its name, labels and taints.
    for (name, node) in &cluster.view::<Placements>().0 {
        let name = name.clone();
        let mut pods = by_node.remove(name.as_str()).unwrap_or_default();
        pods.sort_by_cached_key(|pod| {
            let created = pod.entry.meta.created;
            // Among duplicates, the first pod is kept. So of two pods that were created in the same
            // second, the ready one comes first.
            let tie = (!pod.summary.is_ready, pod.entry.meta.name.clone());
            (pod.node().is_none(), created, tie)
        });
        groups.push(NodePods {
            fitness: rules.fitness(node),
            name,
            pods,
        });
    }
    let strays = by_node.into_values().flatten();
    let strays = strays.filter(|pod| pod.node().is_none() && pod.is_active());
    (groups, strays.collect())
}

fn add_pod_actions(state: &DaemonSetWithPods<'_>, changes: PodChanges<'_>, plan: &mut Plan) {
    let created = WriteEvents {
        about: reference(state.set),
        on_success: ("SuccessfulCreate", "Created pod: {name}".to_owned()),
        on_failure: ("FailedCreate", "Error creating: {error}".to_owned()),
    };
    let deleted = WriteEvents {
        about: reference(state.set),
        on_success: ("SuccessfulDelete", "Deleted pod: {name}".to_owned()),
        on_failure: ("FailedDelete", "Error deleting: {error}".to_owned()),
    };
    let shared = Arc::new((state.set.clone(), state.hash.clone(), created));
    let create = changes.create.into_iter().take(BURST).map(|node| {
        let shared = shared.clone();
        Action::create_later(move || {
            let (set, hash, write_events) = &*shared;
            Action::create(&nodes::pod(set, hash, &node)).with_events(write_events.clone())
        })
    });
    let delete = changes
        .delete
        .into_iter()
        .take(BURST)
        .filter_map(LazyPod::decode);
    let delete = delete.map(|pod| Action::delete(&*pod).with_events(deleted.clone()));
    // Delete first: a quota may admit the new pods only once the misplaced ones are gone.
    plan.isolate(delete);
    plan.isolate(create);
}

/// Deletes the revisions beyond the history limit that no pod uses.
fn delete_old_revisions(
    state: &DaemonSetWithPods<'_>,
    revisions: &Revisions,
    owned_pods: &[LazyPod<'_>],
) -> Vec<Action> {
    let hash =
        |labels: &Option<BTreeMap<String, String>>| labels.as_ref()?.get(revision::HASH).cloned();
    let live: BTreeSet<&String> = owned_pods
        .iter()
        .filter_map(|pod| pod.entry.meta.labels.get(revision::HASH))
        .collect();
    let is_live = |revision: &ControllerRevision| {
        hash(&revision.metadata.labels).is_some_and(|hash| live.contains(&hash))
    };
    revision::expire(
        &revisions.old,
        state.set.spec.revision_history_limit,
        is_live,
    )
}

/// Requeues for the time at which the next pod has been ready for `minReadySeconds`, because no
/// object changes at that moment. All pods are considered, not only those that the status counts: a
/// rollout also waits for surge pods and misscheduled pods.
fn requeue_when_available(state: &DaemonSetWithPods<'_>, plan: &mut Plan) {
    let seconds = state.set.spec.min_ready_seconds.unwrap_or(0);
    for pod in state.nodes.iter().flat_map(|node| &node.pods) {
        if let Some(at) = pod
            .summary
            .available_at(seconds)
            .filter(|at| *at > state.now)
        {
            plan.again(at);
        }
    }
}

fn status(state: &DaemonSetWithPods<'_>) -> DaemonSetStatus {
    let before = state.set.status.clone().unwrap_or_default();
    let mut status = DaemonSetStatus {
        observed_generation: state.set.metadata.generation,
        collision_count: before.collision_count,
        conditions: before.conditions,
        ..DaemonSetStatus::default()
    };
    let (mut updated, mut available) = (0, 0);
    for node in &state.nodes {
        let pod = node.pods.first();
        if !node.fitness.should_run {
            status.number_misscheduled += i32::from(pod.is_some());
            continue;
        }
        status.desired_number_scheduled += 1;
        let Some(pod) = pod else { continue };
        status.current_number_scheduled += 1;
        status.number_ready += i32::from(pod.summary.is_ready);
        available += i32::from(state.is_available(pod));
        updated += i32::from(state.is_new(pod));
    }
    let counted = |count: i32| Some(count).filter(|count| *count != 0);
    status.updated_number_scheduled = counted(updated);
    status.number_available = counted(available);
    status.number_unavailable = counted(status.desired_number_scheduled - available);
    status
}

fn event(state: &DaemonSetWithPods<'_>, warning: bool, reason: &str, message: String) -> Action {
    Action::Emit(EventRecord {
        warning,
        ..EventRecord::normal(reference(state.set), IDENTITY, reason, message)
    })
}

#[cfg(test)]
mod tests;
