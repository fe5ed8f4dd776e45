//! The Deployment controller. It keeps one ReplicaSet for each template that a Deployment has had,
//! and scales them. It never writes pods.
//!
//! The *new* ReplicaSet has the current template, and all others are *old*. A reconcile edits
//! copies of them in a [`Rollout`], and returns the changes as a *plan*: the API writes to make, in
//! order. A write that fails stops the rest of the plan, unless it was added as *isolated*.
//!
//! Follows `pkg/controller/deployment`: RollingUpdate and Recreate, pause, proportional scaling,
//! revisions, clean-up and conditions.

use std::sync::Arc;

use caravel_api::{Kind, Meta, ObjectMetaExt, ObjectName};
use caravel_pod::placement::is_tolerated;
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use k8s_openapi::api::core::v1::{Node, Pod, Taint};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, itself, on};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{Action, Plan, WriteEvents, name_of, reference};
use crate::engine::writes::outcomes::Verb;
use crate::node::fields::UNREACHABLE;
use crate::node::unreachable::{affected_pods, is_unreachable};
use crate::query::namespaces::{self, is_active};
use crate::query::outline::Outline;
use crate::query::ownership::OwnerId;
use crate::query::pod_summary::PodSummary;
use crate::query::selectors::Selects;
use crate::workload::adoption::controller_or_adopters;
use crate::workload::{adoption, history, pods, progress, scaling};

pub const CONTROLLER: Controller = Controller {
    name: "deployment",
    identity: IDENTITY,
    workers: 5,
    // For each watched kind, the function that maps a change to the Deployments to reconcile.
    wakes: &[
        on::<Deployment>(itself),
        namespaces::on_activity_change::<Deployment>(),
        on::<ReplicaSet>(controller_or_adopters::<Deployment>),
        on::<Pod>(of_terminated_pod),
        on::<Node>(of_unreachable_node),
    ],
    reconcile,
};

const IDENTITY: &str = "deployment-controller";

/// The working state of one reconcile: a Deployment, its ReplicaSets and the pending changes.
pub struct Rollout<'a> {
    pub deployment: &'a Deployment,
    pub sets: Vec<Set>,
    /// The index in `sets` of the ReplicaSet with the current template.
    pub new: Option<usize>,
    /// The status with the conditions decided so far.
    pub status: DeploymentStatus,
    events: Vec<EventRecord>,
}

/// One of the Deployment's ReplicaSets, with the changes that this reconcile has decided.
pub struct Set {
    /// The working copy. For an old ReplicaSet it is only an *outline*, a copy without large fields
    /// such as the template. An outline must not be written back, so `Set::update` applies the
    /// changes to the whole object.
    pub object: ReplicaSet,
    /// The ReplicaSet as it is stored, without this reconcile's changes.
    stored: Outline<ReplicaSet>,
    changed: bool,
}

/// Reconciles one Deployment. It stops at the first of these steps that has work to do:
///
/// 1. Adopt and release ReplicaSets.
/// 2. For a terminating Deployment, only update the status.
/// 3. Record a pause or a resumption in the Progressing condition.
/// 4. Update the revision annotations (`Rollout::sync_revision`).
/// 5. If the Deployment is paused or `spec.replicas` has changed, only scale the ReplicaSets.
/// 6. Take one step of the rollout, which may create the new ReplicaSet (`Rollout::create_new`).
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let Some(deployment) = cluster.get::<Deployment>(key)? else {
        return Ok(Plan::nothing());
    };
    let selector = deployment.selector();
    let candidates = adoption::candidates::<ReplicaSet, _>(cluster, &*deployment, &selector);
    let claimed = adoption::claim(candidates, &*deployment, &selector, |_| true);
    if !claimed.actions.is_empty() {
        return Ok(Plan::of(claimed.actions));
    }
    let mut rollout = Rollout::new(&deployment, &claimed.owned);
    if deployment.metadata.deletion_timestamp.is_some() {
        return Ok(progress::sync_status(&mut rollout, context));
    }
    if progress::record_pause(&mut rollout, context) {
        return Ok(progress::write(&rollout));
    }
    let paused = deployment.spec.paused == Some(true);
    if let Some(plan_before_rollout) = rollout.sync_revision() {
        return Ok(plan_before_rollout);
    }
    // After an adoption, the new ReplicaSet may exist without a Progressing condition.
    progress::record_found_set(&mut rollout, context);
    if paused || has_replica_count_changed(&rollout) {
        return Ok(scale_only(rollout, paused, context));
    }
    Ok(step_rollout(rollout, cluster, context))
}

/// Whether `spec.replicas` has changed since the ReplicaSets were last scaled.
fn has_replica_count_changed(rollout: &Rollout<'_>) -> bool {
    let active = rollout
        .sets
        .iter()
        .map(|set| &set.object)
        .filter(|set| scaling::replicas(set) > 0);
    active
        .filter_map(|set| history::annotation_number(set, history::DESIRED_REPLICAS))
        .any(|desired| desired != scaling::wanted(rollout.deployment))
}

/// Resizes the ReplicaSets for `spec.replicas`, without advancing the rollout.
fn scale_only(mut rollout: Rollout<'_>, paused: bool, context: &ReconcileContext<'_>) -> Plan {
    scaling::scale(&mut rollout);
    let mut plan = Plan::nothing();
    if paused {
        delete_expired_sets(&rollout, &mut plan);
    }
    rollout.move_changes_to(&mut plan);
    plan.actions
        .extend(progress::sync_status(&mut rollout, context).actions);
    plan
}

/// Takes one step of the rolling update, or else of Recreate.
fn step_rollout(
    mut rollout: Rollout<'_>,
    cluster: &Cluster,
    context: &ReconcileContext<'_>,
) -> Plan {
    let deployment = rollout.deployment;
    // `roll`, `stop_old` and `scale_new` return whether they scaled a ReplicaSet.
    let has_scaled_or_waits = if scaling::is_rolling(deployment) {
        if rollout.new.is_none() {
            return rollout.create_new(cluster, context);
        }
        scaling::roll(&mut rollout)
    } else if let Some(pod) = pod_that_postpones_recreate(cluster, &rollout) {
        // Recreate is postponed, and the old pods keep running.
        progress::record_unreachable_node(&mut rollout, &pod.meta, context);
        true
    } else if scaling::stop_old(&mut rollout) || may_old_pods_still_run(cluster, &rollout) {
        // Recreate has scaled the old ReplicaSets to zero, and waits for their pods to stop.
        true
    } else {
        // No old pod is left, so Recreate starts the new ones.
        if rollout.new.is_none() {
            return rollout.create_new(cluster, context);
        }
        scaling::scale_new(&mut rollout)
    };
    let mut plan = Plan::nothing();
    if !has_scaled_or_waits && progress::is_complete(deployment, &rollout.status) {
        delete_expired_sets(&rollout, &mut plan);
    }
    rollout.move_changes_to(&mut plan);
    // `context.last` has the results of the previous reconcile's writes.
    let refusal = context.last.refusal_of::<ReplicaSet>(Verb::Update);
    if refusal.is_some_and(|error| !error.is_conflict()) {
        // The previous update of a ReplicaSet failed, and may fail again. The updates are isolated
        // so that the status is still written, and can report an exceeded progress deadline.
        let updates = std::mem::take(&mut plan.actions);
        plan.isolate(updates);
    }
    progress::sync_rollout_status(&mut rollout, context, &mut plan);
    plan
}

/// Returns the pod for which a Recreate rollout is postponed: an old pod on an unreachable node,
/// while other old pods still run.
///
/// Recreate starts no new pod until that pod has stopped. If the other old pods were stopped now,
/// as upstream does, the Deployment would have no pods at all until the node returns. So the
/// rollout waits until the node returns, or until the pod has been removed and replaced on another
/// node. It does not wait for a pod that [`tolerates_failed_node`].
fn pod_that_postpones_recreate(cluster: &Cluster, rollout: &Rollout<'_>) -> Option<Arc<Entry>> {
    let old = Vec::from_iter(
        rollout
            .old_by_age()
            .into_iter()
            .map(|index| &rollout.sets[index].object),
    );
    // There is nothing to postpone if no pods are wanted, or if the old ReplicaSets are already
    // scaled to zero.
    if scaling::wanted(rollout.deployment) == 0 || old.iter().all(|set| scaling::replicas(set) == 0)
    {
        return None;
    }
    let pods = old
        .iter()
        .flat_map(|set| OwnerId::from(&set.metadata).entries::<Pod>(cluster));
    let bound = pods.filter(|pod| {
        pod.meta.node.is_some() && PodSummary::of(pod).is_some_and(|pod| !pod.is_terminal)
    });
    let (unreachable_pods, reachable_pods): (Vec<_>, Vec<_>) = bound.partition(|pod| {
        pod.meta
            .node
            .as_ref()
            .is_some_and(|node| is_unreachable(cluster, node))
    });
    // Postponing only serves to keep the reachable old pods running. If they are all terminating,
    // it would just let the old ReplicaSet start more pods with the old template.
    if reachable_pods.iter().all(|pod| pod.meta.is_terminating()) {
        return None;
    }
    unreachable_pods
        .into_iter()
        .find(|pod| {
            pod.decode::<Pod>()
                .is_ok_and(|pod| !tolerates_failed_node(&pod))
        })
        .cloned()
}

/// Whether the pod tolerates a taint of a failed node, and so might postpone Recreate for ever. A
/// pod that tolerates `out-of-service` is never removed from the node. If it tolerates
/// `unreachable`, its replacement may be scheduled to the same node.
fn tolerates_failed_node(pod: &Pod) -> bool {
    let tolerations = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.tolerations.as_deref());
    let taints = [
        ("node.kubernetes.io/out-of-service", "NoExecute"),
        (UNREACHABLE, "NoSchedule"),
    ];
    taints.into_iter().any(|(key, effect)| {
        let taint = Taint {
            key: key.to_owned(),
            effect: effect.to_owned(),
            ..Taint::default()
        };
        is_tolerated(&taint, tolerations.unwrap_or_default())
    })
}

/// Whether any old pod may still run. That includes a pod that cannot be decoded, and a pod that
/// the ReplicaSet controller may create before it has observed the scale-down.
fn may_old_pods_still_run(cluster: &Cluster, rollout: &Rollout<'_>) -> bool {
    rollout.old_by_age().into_iter().any(|index| {
        let set = &rollout.sets[index].object;
        if !scaling::is_observed(set) {
            return true;
        }
        let mut entries = OwnerId::from(&set.metadata).entries::<Pod>(cluster);
        entries.any(|entry| {
            !entry
                .decode::<Pod>()
                .is_ok_and(|pod| pods::is_terminal(&pod))
        })
    })
}

/// Deletes the old ReplicaSets beyond `revisionHistoryLimit`.
fn delete_expired_sets(rollout: &Rollout<'_>, plan: &mut Plan) {
    let old = rollout
        .old_by_age()
        .into_iter()
        .map(|index| &rollout.sets[index].object);
    plan.isolate(
        history::expired(rollout.deployment, old)
            .into_iter()
            .map(Action::delete),
    );
}

impl<'a> Rollout<'a> {
    fn new(deployment: &'a Deployment, sets: &[Outline<ReplicaSet>]) -> Self {
        // Only the ReplicaSets with the current template have a rank. If there are several, the one
        // with the lowest rank is the new ReplicaSet.
        let ranked = sets.iter().enumerate().filter_map(|(index, set)| {
            let rank = history::rank(&set.whole(), deployment)?;
            Some((rank, &set.metadata.name, index))
        });
        let new = ranked.min().map(|(_rank, _name, index)| index);
        let set = |(index, stored): (usize, &Outline<ReplicaSet>)| Set {
            object: if new == Some(index) {
                Arc::unwrap_or_clone(stored.whole())
            } else {
                ReplicaSet::clone(stored)
            },
            stored: stored.clone(),
            changed: false,
        };
        let sets = sets.iter().enumerate().map(set).collect();
        Rollout {
            deployment,
            sets,
            new,
            status: deployment.status.clone().unwrap_or_default(),
            events: Vec::new(),
        }
    }

    /// Returns the sum of `spec.replicas` over all ReplicaSets.
    pub fn total_spec_replicas(&self) -> i32 {
        self.sets
            .iter()
            .map(|set| scaling::replicas(&set.object))
            .fold(0, i32::saturating_add)
    }

    pub fn new_set(&self) -> Option<&ReplicaSet> {
        self.new.map(|index| &self.sets[index].object)
    }

    /// Returns the indexes of the old ReplicaSets, oldest first.
    pub fn old_by_age(&self) -> Vec<usize> {
        let mut old: Vec<usize> = (0..self.sets.len())
            .filter(|index| Some(*index) != self.new)
            .collect();
        old.sort_by_key(|index| {
            (
                history::created(&self.sets[*index].object),
                self.sets[*index].object.metadata.name.clone(),
            )
        });
        old
    }

    pub fn newest_old(&self) -> Option<usize> {
        self.old_by_age().pop()
    }

    /// Scales the ReplicaSet at this index to `target`, and returns whether its size changed.
    pub fn scale(&mut self, index: usize, target: i32) -> bool {
        if scaling::replicas(&self.sets[index].object) == target {
            return false;
        }
        self.rescale(index, target)
    }

    /// Like [`Rollout::scale`], but updates the desired and maximum replica annotations even if the
    /// size is unchanged.
    pub fn rescale(&mut self, index: usize, target: i32) -> bool {
        let wanted = scaling::wanted(self.deployment);
        let set = &mut self.sets[index];
        let before = scaling::replicas(&set.object);
        set.changed |= history::annotate_replicas(
            &mut set.object,
            wanted,
            wanted.saturating_add(scaling::max_surge(self.deployment)),
        );
        if before == target {
            return false;
        }
        set.object.spec.replicas = Some(target);
        set.changed = true;
        let direction = if target > before { "up" } else { "down" };
        let name = set.object.metadata.name();
        let message = format!("Scaled {direction} replica set {name} from {before} to {target}");
        self.events.push(EventRecord::normal(
            reference(self.deployment),
            IDENTITY,
            "ScalingReplicaSet",
            message,
        ));
        true
    }

    /// Adds the updates of the changed ReplicaSets, and their Events, to the plan.
    fn move_changes_to(&mut self, plan: &mut Plan) {
        for set in &mut self.sets {
            if std::mem::take(&mut set.changed) {
                plan.push(set.update());
            }
        }
        plan.actions.extend(self.events.drain(..).map(Action::Emit));
    }

    /// Updates the new ReplicaSet's annotations and `minReadySeconds`, and the Deployment's
    /// revision. A returned plan must be applied before the rollout continues.
    fn sync_revision(&mut self) -> Option<Plan> {
        let highest_revision = self
            .old_by_age()
            .into_iter()
            .map(|index| history::revision(&self.sets[index].object))
            .max()
            .unwrap_or(0);
        let set = &mut self.sets[self.new?];
        // Copy the Deployment's annotations, and raise the revision above those of the old sets.
        set.changed |= history::annotate(
            &mut set.object,
            self.deployment,
            highest_revision.saturating_add(1),
        );
        if set.object.spec.min_ready_seconds != self.deployment.spec.min_ready_seconds {
            set.object.spec.min_ready_seconds = self.deployment.spec.min_ready_seconds;
            set.changed = true;
        }
        let mut plan = Plan::nothing();
        if std::mem::take(&mut set.changed) {
            plan.push(set.update());
        }
        let revision = history::revision(&set.object).to_string();
        if history::annotation(&self.deployment.metadata, history::REVISION) != Some(&revision) {
            let mut deployment = self.deployment.clone();
            deployment
                .metadata
                .annotations
                .get_or_insert_default()
                .insert(history::REVISION.to_owned(), revision);
            // As in upstream, the annotation is written through the status subresource, because an
            // ordinary update of a Deployment's annotations would increment its generation.
            plan.push(Action::update_status(&deployment));
        }
        if plan.actions.is_empty() {
            None
        } else {
            Some(plan)
        }
    }

    /// Plans the creation of a ReplicaSet for the current template. Upstream: `getNewReplicaSet`.
    fn create_new(&mut self, cluster: &Cluster, context: &ReconcileContext<'_>) -> Plan {
        if !is_active(cluster, self.deployment.metadata.namespace()) {
            return Plan::nothing();
        }
        let current_replicas = 0;
        let replicas = scaling::new_set_replicas(
            self.deployment,
            self.total_spec_replicas(),
            current_replicas,
        );
        let mut set = history::new_set(self.deployment, replicas);
        let wanted = scaling::wanted(self.deployment);
        let highest_revision = self
            .sets
            .iter()
            .map(|set| history::revision(&set.object))
            .max()
            .unwrap_or(0);
        history::annotate(
            &mut set,
            self.deployment,
            highest_revision.saturating_add(1),
        );
        history::annotate_replicas(
            &mut set,
            wanted,
            wanted.saturating_add(scaling::max_surge(self.deployment)),
        );
        let name = name_of(&set);
        if cluster
            .entry(&ReplicaSet::resource_type().key(&name.namespace, &name.name))
            .is_some()
        {
            // A ReplicaSet with another template or owner has this name. A higher collision count
            // changes the hash in the name, so the next reconcile tries another name.
            self.status.collision_count = Some(self.status.collision_count.unwrap_or(0) + 1);
            return progress::write(self);
        }
        let (name, has_deadline) = (&name.name, progress::has_deadline(self.deployment));
        // An empty reason emits no Event.
        let event_reason = if replicas > 0 {
            "ScalingReplicaSet"
        } else {
            ""
        };
        let create = Action::create(&set).with_events(WriteEvents {
            about: reference(self.deployment),
            on_success: (
                event_reason,
                format!("Scaled up replica set {name} from 0 to {replicas}"),
            ),
            on_failure: (
                "ReplicaSetCreateError",
                format!("Failed to create new replica set {name:?}: {{error}}"),
            ),
        });
        let mut plan = Plan::nothing();
        // If the previous reconcile's create was refused, this one may be refused too, which would
        // stop the plan. So the condition that reports the refusal is written before the create.
        match context.last.refusal_of::<ReplicaSet>(Verb::Create) {
            Some(error) if has_deadline => {
                let message = format!("Failed to create new replica set {name:?}: {error}");
                progress::set(
                    &mut self.status,
                    progress::condition(
                        "Progressing",
                        "False",
                        "ReplicaSetCreateError",
                        &message,
                        context.now,
                    ),
                );
                plan.actions.extend(progress::write(self).actions);
                plan.push(create);
            }
            _ => {
                plan.push(create);
                if has_deadline {
                    let message = format!("Created new replica set {name:?}");
                    progress::set(
                        &mut self.status,
                        progress::condition(
                            "Progressing",
                            "True",
                            "NewReplicaSetCreated",
                            &message,
                            context.now,
                        ),
                    );
                    plan.actions.extend(progress::write(self).actions);
                }
            }
        }
        plan
    }
}

impl Set {
    /// Returns an action that updates the annotations, `replicas` and `minReadySeconds`.
    fn update(&self) -> Action {
        let annotations = self.object.metadata.annotations.clone().unwrap_or_default();
        let replicas = self.object.spec.replicas;
        let min_ready_seconds = self.object.spec.min_ready_seconds;
        self.stored.update(move |set| {
            set.metadata
                .annotations
                .get_or_insert_default()
                .extend(annotations.clone());
            set.spec.replicas = replicas;
            set.spec.min_ready_seconds = min_ready_seconds;
        })
    }
}

/// Enqueues the Deployment of a pod that terminated or was deleted, because Recreate waits for the
/// last old pod.
fn of_terminated_pod(changed: &Changed<'_>) -> Vec<ObjectName> {
    let has_terminated =
        || changed.deleted || PodSummary::of(changed.entry).is_some_and(|pod| pod.is_terminal);
    if replica_set_name_of(changed.meta()).is_none() || !has_terminated() {
        return Vec::new();
    }
    Vec::from_iter(deployment_of(changed.cluster, changed.meta()))
}

/// Enqueues the Deployments with a pod on a node that has become unreachable, or reachable again.
fn of_unreachable_node(changed: &Changed<'_>) -> Vec<ObjectName> {
    let pods = affected_pods(changed).into_iter();
    pods.filter_map(|pod| deployment_of(changed.cluster, &pod.meta))
        .collect()
}

fn replica_set_name_of(pod: &Meta) -> Option<&str> {
    let owner = pod.controller()?;
    (owner.kind == ReplicaSet::resource_type().kind).then_some(owner.name.as_str())
}

fn deployment_of(cluster: &Cluster, pod: &Meta) -> Option<ObjectName> {
    let set = cluster
        .entry(&ReplicaSet::resource_type().key(&pod.namespace, replica_set_name_of(pod)?))?;
    Some(ObjectName::new(
        &pod.namespace,
        &set.meta.controller()?.name,
    ))
}

#[cfg(test)]
mod tests;
