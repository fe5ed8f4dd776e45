//! Keeps a ReplicaSet's number of pods at `spec.replicas`. It never changes a pod that another controller owns.
//!
//! Follows `pkg/controller/replicaset/replica_set.go`: adoption and release, at most 500 pods at a time, slow start,
//! deletion by rank, the condition ReplicaFailure.
//!
//! A reconcile writes nothing itself. It returns a *plan*: the API writes to make, in order.
//! `context.last` has the results of the previous plan.

use caravel_api::{Kind, ObjectMetaExt, ObjectName, Selector, time};
use caravel_store::Undecodable;
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::writes::action::{Action, Plan, WriteEvents, reference};
use crate::engine::writes::deferred::BURST;
use crate::engine::writes::outcomes::Verb;
use crate::node::unreachable::{affected_pods, is_unreachable};
use crate::query::namespaces;
use crate::query::outline::{Outline, outlines};
use crate::query::ownership::OwnerId;
use crate::query::selectors::Selects;
use crate::workload::adoption::controller_or_adopters;
use crate::workload::member::LazyPod;
use crate::workload::{adoption, backoff, pods, ranking, template};

pub const CONTROLLER: Controller = Controller {
    name: "replicaset",
    identity: "replicaset-controller",
    workers: 5,
    wakes: &[
        on::<ReplicaSet>(itself),
        namespaces::on_activity_change::<ReplicaSet>(),
        on::<Pod>(controller_or_adopters::<ReplicaSet>).if_any::<ReplicaSet>(),
        on::<Node>(of_unreachable_node::<ReplicaSet>),
    ],
    reconcile,
};

/// When a node becomes unreachable or reachable again, enqueues the owners of its terminating pods,
/// because the number of pods that an owner may replace changes: see [`stranded`].
pub fn of_unreachable_node<O: Kind>(changed: &Changed<'_>) -> Vec<ObjectName> {
    let terminating = affected_pods(changed)
        .into_iter()
        .filter(|pod| pod.meta.is_terminating());
    let owners = terminating.filter_map(|pod| {
        let owner = pod
            .meta
            .controller()
            .filter(|owner| owner.kind == O::resource_type().kind)?;
        Some(ObjectName::new(&pod.meta.namespace, &owner.name))
    });
    owners.collect()
}

fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(set) = cluster.get::<ReplicaSet>(key)? else {
        return Ok(Plan::nothing());
    };
    reconcile_pods(cluster, &*set, &set, context, |status| {
        (set.status.as_ref() != Some(&status)).then(|| {
            let mut set = (*set).clone();
            set.status = Some(status);
            Action::update_status(&set)
        })
    })
}

/// Reconciles the pods of `owner`. `set` is the owner itself, or the ReplicaSet that is equivalent
/// to a ReplicationController. `status_action` returns the action that stores a status, or `None` if the
/// status is unchanged.
pub fn reconcile_pods<O: Kind>(
    cluster: &Cluster,
    owner: &O,
    set: &ReplicaSet,
    context: &ReconcileContext<'_>,
    status_action: impl Fn(ReplicaSetStatus) -> Option<Action>,
) -> Result<Plan, Undecodable> {
    let selector = set.selector();
    // A `LazyPod` is a stored pod with a summary of its state. The `candidates` are the pods that
    // the owner may have to adopt or release.
    let (owned, candidates) = LazyPod::all(cluster, owner.metadata().into(), &selector);
    // Only active pods are adopted or released.
    let candidates = candidates
        .into_iter()
        .filter(LazyPod::is_active)
        .map(|pod| pod.entry);
    let claimed = adoption::claim(outlines(candidates), owner, &selector, pods::is_active);
    if !claimed.actions.is_empty() {
        return Ok(Plan::of(claimed.actions));
    }
    let active: Vec<_> = owned.iter().copied().filter(LazyPod::is_active).collect();
    let mut plan = Plan::nothing();
    // The back-off must know how often, and when last, failed pods were replaced. Each plan passes
    // these counters on to the next reconcile.
    plan.counters = backoff::REPLICAS.recent_attempts(context);
    let status = new_status(set, &active, &owned, context, &mut plan);
    if set.metadata.deletion_timestamp.is_none() {
        scale(cluster, owner, set, &active, &owned, context, &mut plan);
    }
    if let Some(action) = status_action(status) {
        // After a failed write, the status is written first, so that it reports the failure even
        // if that write fails again.
        let after_failure = !context.last.refused.is_empty();
        plan.push_status(action, after_failure);
    }
    Ok(plan)
}

fn wanted_replicas(set: &ReplicaSet) -> usize {
    set.spec
        .replicas
        .map_or(1, |replicas| usize::try_from(replicas).unwrap_or(0))
}

/// Plans the creation of missing pods, or the deletion of surplus ones. `owned` has all of the
/// owner's pods, and `active` has those that are neither terminated nor terminating.
fn scale<O: Kind>(
    cluster: &Cluster,
    owner: &O,
    set: &ReplicaSet,
    active: &[LazyPod<'_>],
    owned: &[LazyPod<'_>],
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) {
    let wanted = wanted_replicas(set);
    let create_events = WriteEvents {
        about: reference(owner),
        on_success: ("SuccessfulCreate", "Created pod: {name}".to_owned()),
        on_failure: ("FailedCreate", "Error creating: {error}".to_owned()),
    };
    // Create fewer than `wanted` if pods are `stranded` on an unreachable node, and at most `BURST`
    // in one reconcile. A terminating namespace refuses every new pod.
    let creation_limit = if namespaces::is_active(cluster, set.metadata.namespace()) {
        wanted
            .saturating_sub(stranded(cluster, set, owned))
            .min(active.len() + BURST)
    } else {
        0
    };
    if active.len() < creation_limit {
        // Pods that have just failed are replaced only after a back-off.
        let delayed = apply_back_off(owned, context, plan);
        let count = (creation_limit - active.len()).saturating_sub(delayed);
        let pod = template::pod(owner, &set.spec.template.clone().unwrap_or_default());
        let create =
            Action::create_later(move || Action::create(&pod).with_events(create_events.clone()));
        plan.actions.extend(std::iter::repeat_n(create, count));
    }
    if active.len() > wanted {
        // An `Outline` is a copy of a pod with only some of its fields.
        let mut ranked: Vec<Outline<Pod>> = outlines(active.iter().map(|pod| pod.entry)).collect();
        let related = related_pods(cluster, set, &ranked);
        // Pods that are serving requests are deleted last.
        let busy = &context.settings.busy_pods;
        ranking::sort_idle_first(&mut ranked, &related, busy, context.now);
        let delete_events = WriteEvents {
            about: reference(owner),
            on_success: ("SuccessfulDelete", "Deleted pod: {name}".to_owned()),
            on_failure: ("FailedDelete", "Error deleting: {error}".to_owned()),
        };
        let surplus = ranked.iter().take((active.len() - wanted).min(BURST));
        plan.actions
            .extend(surplus.map(|pod| Action::delete(&**pod).with_events(delete_events.clone())));
    }
}

fn named_node(set: &ReplicaSet) -> Option<&str> {
    set.spec
        .template
        .as_ref()?
        .spec
        .as_ref()?
        .node_name
        .as_deref()
}

/// If the template has a `nodeName` and that node is unreachable, counts the terminating pods on
/// it. They are not replaced, because the replacements would be evicted from the same node, and
/// pile up.
fn stranded(cluster: &Cluster, set: &ReplicaSet, owned: &[LazyPod<'_>]) -> usize {
    let node = named_node(set);
    if !node.is_some_and(|node| is_unreachable(cluster, node)) {
        return 0;
    }
    owned
        .iter()
        .filter(|pod| pod.is_terminating() && pod.node() == node)
        .count()
}

/// Returns how many recently failed pods must not be replaced yet. Once the back-off has expired,
/// it returns zero, and records the replacement in `plan`.
fn apply_back_off(owned: &[LazyPod<'_>], context: &ReconcileContext<'_>, plan: &mut Plan) -> usize {
    const KEY: &str = "pods";
    // Count the pods created since the last replacement, or else within the back-off's memory.
    let forgotten_before = backoff::REPLICAS.forgotten_before(context.now);
    let since = plan
        .counters
        .get(KEY)
        .map_or(forgotten_before, |attempts| attempts.last);
    let has_failed = |pod: &&LazyPod<'_>| {
        let meta = &pod.entry.meta;
        pod.summary.is_terminal
            && !meta.is_terminating()
            && meta
                .created
                .is_some_and(|created| (since..=context.now).contains(&created))
    };
    let failed = owned.iter().filter(has_failed).count();
    if failed == 0 {
        return 0;
    }
    let may_replace = backoff::REPLICAS.try_replace(plan, KEY, context.now);
    if may_replace { 0 } else { failed }
}

/// The pods of all ReplicaSets that have the same Deployment as `set`.
fn related_pods(cluster: &Cluster, set: &ReplicaSet, own: &[Outline<Pod>]) -> Vec<Outline<Pod>> {
    let Some(owner) = adoption::controller_of(&set.metadata) else {
        return own.to_vec();
    };
    let deployment = OwnerId {
        uid: &owner.uid,
        ..OwnerId::from(&set.metadata)
    };
    let mut related = Vec::new();
    for entry in deployment.entries::<ReplicaSet>(cluster) {
        related.extend(outlines(OwnerId::of(&entry.meta).entries::<Pod>(cluster)));
    }
    related
}

/// Computes the status, and schedules the next reconcile in `plan` if a pod will become available.
fn new_status(
    set: &ReplicaSet,
    active: &[LazyPod<'_>],
    owned: &[LazyPod<'_>],
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) -> ReplicaSetStatus {
    let old = set.status.clone().unwrap_or_default();
    let spec = &set.spec;
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let template_labels = Selector::from_map(
        &spec
            .template
            .as_ref()
            .and_then(|template| template.metadata.as_ref()?.labels.clone())
            .unwrap_or_default(),
    );
    // A count of zero is omitted from the status.
    let count = |holds: &dyn Fn(&LazyPod<'_>) -> bool| {
        Some(active.iter().filter(|pod| holds(pod)).count() as i32).filter(|count| *count > 0)
    };
    let new = ReplicaSetStatus {
        replicas: active.len() as i32,
        fully_labeled_replicas: count(&|pod| template_labels.matches(&pod.entry.meta.labels)),
        ready_replicas: count(&|pod| pod.summary.is_ready),
        available_replicas: count(&|pod| {
            pod.summary
                .available_at(min_ready)
                .is_some_and(|at| at <= context.now)
        }),
        terminating_replicas: Some(
            owned
                .iter()
                .filter(|pod| pod.entry.meta.is_terminating() && !pod.summary.is_terminal)
                .count() as i32,
        ),
        observed_generation: set.metadata.generation,
        conditions: failure_conditions(&old, active.len() < wanted_replicas(set), context),
    };
    // Requeue for the time at which the next ready pod becomes available.
    for at in active
        .iter()
        .filter_map(|pod| pod.summary.available_at(min_ready))
        .filter(|at| *at > context.now)
    {
        plan.again(at);
    }
    new
}

/// Returns the conditions, with ReplicaFailure set or removed according to the writes that failed
/// in the previous reconcile. The condition is left unchanged while its reason stays the same.
fn failure_conditions(
    old: &ReplicaSetStatus,
    lacks_pods: bool,
    context: &ReconcileContext<'_>,
) -> Option<Vec<ReplicaSetCondition>> {
    let mut conditions = old.conditions.clone().unwrap_or_default();
    let refused = match (
        context.last.refusal_of::<Pod>(Verb::Create),
        context.last.refusal_of::<Pod>(Verb::Delete),
    ) {
        (Some(error), _) if lacks_pods => Some(("FailedCreate", error)),
        (_, Some(error)) => Some(("FailedDelete", error)),
        _ => None,
    };
    let has_current_reason = |condition: &ReplicaSetCondition| {
        refused.is_some_and(|(reason, _)| condition.reason.as_deref() == Some(reason))
    };
    // Remove a ReplicaFailure whose reason no longer applies, and then add the current one.
    conditions.retain(|condition| {
        condition.type_.as_deref() != Some("ReplicaFailure") || has_current_reason(condition)
    });
    if let Some((reason, error)) = refused
        && !conditions
            .iter()
            .any(|condition| condition.type_.as_deref() == Some("ReplicaFailure"))
    {
        conditions.push(ReplicaSetCondition {
            type_: Some("ReplicaFailure".to_owned()),
            status: Some("True".to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(error.to_string()),
            last_transition_time: Some(time::time(context.now)),
        });
    }
    Some(conditions).filter(|conditions| !conditions.is_empty())
}

#[cfg(test)]
mod tests {
    use crate::testing::plan;

    const SET: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: a, uid: a}}
---
apiVersion: apps/v1
kind: ReplicaSet
metadata: {name: web, namespace: a, uid: s1, generation: 1}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: c, image: i}]}}
";
    /// A pod with the label `app: <label>`. `owner` is the UID of its controller, or empty for
    /// none. The set under test has the UID `s1`.
    fn pod(name: &str, owner: &str, label: &str, phase: &str) -> String {
        let owners = if owner.is_empty() {
            String::new()
        } else {
            format!(
                "ownerReferences: [{{apiVersion: apps/v1, kind: ReplicaSet, name: x, uid: {owner}, controller: true}}]"
            )
        };
        format!(
            "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: a, uid: {name}, labels: {{app: {label}}}, {owners}}}
spec: {{nodeName: n, containers: [{{name: c, image: i}}]}}
status: {{phase: {phase}}}
"
        )
    }

    #[tokio::test]
    async fn the_number_of_pods_is_kept() {
        for (case, pods, expected) in [
            (
                "a missing pod is created",
                vec![pod("p1", "s1", "web", "Running")],
                "create pod a/web-*\nstatus replicaset a/web\n",
            ),
            (
                "a terminated pod does not count",
                vec![
                    pod("p1", "s1", "web", "Running"),
                    pod("p2", "s1", "web", "Failed"),
                ],
                "create pod a/web-*\nstatus replicaset a/web\n",
            ),
            (
                "a pending pod is deleted first in a scale-down",
                vec![
                    pod("p1", "s1", "web", "Running"),
                    pod("p2", "s1", "web", "Pending"),
                    pod("p3", "s1", "web", "Running"),
                ],
                "delete pod a/p2\nstatus replicaset a/web\n",
            ),
            (
                "an orphan is adopted",
                vec![
                    pod("p1", "s1", "web", "Running"),
                    pod("p2", "", "web", "Running"),
                ],
                "update pod a/p2\n",
            ),
            (
                "a pod that no longer matches is released",
                vec![
                    pod("p1", "s1", "web", "Running"),
                    pod("p2", "s1", "other", "Running"),
                ],
                "update pod a/p2\n",
            ),
            (
                "a terminated pod is not released",
                vec![
                    pod("p1", "s1", "web", "Running"),
                    pod("p2", "s1", "other", "Failed"),
                ],
                "create pod a/web-*\nstatus replicaset a/web\n",
            ),
            (
                "the pods of another ReplicaSet are left alone",
                vec![
                    pod("p1", "s1", "web", "Running"),
                    pod("p2", "s2", "web", "Running"),
                ],
                "create pod a/web-*\nstatus replicaset a/web\n",
            ),
        ] {
            let objects: Vec<String> = std::iter::once(SET.to_owned()).chain(pods).collect();
            assert_eq!(
                plan(&super::CONTROLLER, "a/web", &objects).await,
                expected,
                "{case}"
            );
        }
    }
}
