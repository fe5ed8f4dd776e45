//! The garbage collector: deletes objects whose owners no longer exist, and carries out foreground
//! and orphan deletion. Follows `pkg/controller/garbagecollector`.
//!
//! An object's *owners* are those in its `ownerReferences`, and it is their *dependent*. Names are
//! reused, so owners are looked up by UID, and a work queue key has a UID as its name.
//!
//! A reconcile writes nothing itself. It returns a `Plan`: the API writes to make, in order. A
//! write that fails stops the rest of the plan, unless it was added with `Plan::isolate`. The key's
//! next reconcile finds the failed writes, and any counters that the plan set, in `context.last`.

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::{Kind, ObjectName, Owner, time};
use caravel_store::{Entry, Undecodable};
use k8s_openapi::api::core::v1::{Event, ObjectReference, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::Value;

use crate::cleanup::extension_servers;
use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, ReconcileContext, on, on_any};
use crate::engine::events::EventRecord;
use crate::engine::writes::action::{
    Action, Attempts, Batching, Deletion, Operation, Plan, Propagation,
};
use crate::engine::writes::payload::is_slow_to_encode;
use crate::query::ownership::OwnerId;

pub const CONTROLLER: Controller = Controller {
    name: "garbage",
    identity: "generic-garbage-collector",
    workers: 8,
    // These functions map a changed object to the keys to enqueue.
    wakes: &[
        on_any(affected_keys),
        on::<CustomResourceDefinition>(dependents_of_new_kind),
    ],
    reconcile,
};

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";
/// The maximum number of dependents that one plan handles.
const BATCH: usize = 200;
/// The name of the counter that passes the number of dependents to skip on to the next batch.
const SKIP_COUNTER: &str = "skipped";
const RETRY_SKIPPED_SECONDS: i64 = 30;
/// The maximum number of objects that the search for an ownership cycle visits.
const MAX_CYCLE_SEARCH: usize = 1000;

/// Handles the object whose UID is `key.name`, according to its state:
///
/// - If it no longer exists, [`collect_dependents`] checks its dependents.
/// - If it is being deleted with the `orphan` finalizer, [`orphan_dependents`] detaches them.
/// - If it is being deleted in the foreground, [`wait_for_dependents`] deletes them first.
/// - Otherwise, [`collect_if_garbage`] checks whether the object itself has lost its owners.
fn reconcile(
    cluster: &Cluster,
    key: &ObjectName,
    context: &ReconcileContext<'_>,
) -> Result<Plan, Undecodable> {
    let mut plan = Plan::nothing();
    match cluster.by_uid(&key.name) {
        None => {
            // The object has been deleted, and its namespace is unknown. So check every object in
            // the cluster that names this UID as an owner.
            collect_dependents(cluster, cluster.owned_by(&key.name), context, &mut plan);
        }
        Some(entry) if entry.meta.is_terminating() && has_finalizer(&entry, ORPHAN) => {
            orphan_dependents(cluster, &entry, context, &mut plan)
        }
        Some(entry) if entry.meta.is_terminating() && has_finalizer(&entry, FOREGROUND) => {
            wait_for_dependents(cluster, &entry, context, &mut plan)
        }
        Some(entry) => collect_if_garbage(cluster, &entry, &mut plan),
    }
    Ok(plan)
}

/// Runs [`collect_if_garbage`] on one batch of an owner's dependents.
///
/// Dependents whose writes fail must not block the others. If 3 of the first 200 deletions fail,
/// those 3 are then first in the list, so the next batch skips 3. They are retried
/// `RETRY_SKIPPED_SECONDS` after the last batch.
fn collect_dependents<'a>(
    cluster: &Cluster,
    dependents: impl Iterator<Item = &'a Arc<Entry>>,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) {
    let failed_in_previous_batch = context.last.refused.len();
    // Only a full batch sets the counter. Without it, start again at the first dependent.
    let skip_count = match context.last.counters.get(SKIP_COUNTER) {
        Some(counter) => counter.times as usize + failed_in_previous_batch,
        None => 0,
    };
    let actions_by_dependent = dependents.filter_map(|dependent| {
        let mut dependent_plan = Plan::nothing();
        collect_if_garbage(cluster, dependent, &mut dependent_plan);
        (!dependent_plan.actions.is_empty()).then_some(dependent_plan.actions)
    });
    let batch: Vec<Vec<Action>> = actions_by_dependent.skip(skip_count).take(BATCH).collect();
    if batch.len() == BATCH {
        // More dependents may follow. Pass `skip_count` on, in the counter's field `times`.
        let counter = Attempts {
            times: u32::try_from(skip_count).unwrap_or(u32::MAX),
            last: context.now,
        };
        plan.counters.insert(SKIP_COUNTER.to_owned(), counter);
        // Requeue for the next batch. A deleted dependent may remain in the terminating state, and
        // that change does not enqueue its owner.
        plan.again(time::after(context.now, 1));
    } else if skip_count > 0 {
        plan.again(time::after(context.now, RETRY_SKIPPED_SECONDS));
    }
    plan.isolate_each(batch.into_iter().flatten());
}

/// The state of an owner, as one of its dependents sees it.
enum OwnerState {
    /// The owner keeps the dependent alive (upstream: *solid*). So does an owner of unknown kind.
    Alive,
    Absent,
    /// The owner is in another namespace, so it counts as absent.
    InOtherNamespace,
    /// A cluster-scoped dependent names a namespaced owner. Such a dependent is never deleted.
    Unresolvable,
    /// The owner is being deleted in the foreground, and waits for its dependents.
    WaitsForDependents,
}

fn owner_state(cluster: &Cluster, dependent: &Entry, owner: &Owner) -> OwnerState {
    let catalog = cluster.catalog();
    let Some(kind) = catalog.by_api_version(&owner.api_version, &owner.kind) else {
        return OwnerState::Alive;
    };
    if kind.is_namespaced() && dependent.meta.namespace.is_empty() {
        return OwnerState::Unresolvable;
    }
    match cluster.by_uid(&owner.uid) {
        None => OwnerState::Absent,
        Some(found) if !OwnerId::of(&found.meta).may_own(&dependent.meta) => {
            OwnerState::InOtherNamespace
        }
        Some(found) if found.meta.is_terminating() && has_finalizer(&found, FOREGROUND) => {
            OwnerState::WaitsForDependents
        }
        Some(_) => OwnerState::Alive,
    }
}

/// Deletes a dependent that has no live owner. If the dependent has a live owner, only removes
/// its references to absent owners and to owners that wait for their dependents.
fn collect_if_garbage(cluster: &Cluster, entry: &Arc<Entry>, plan: &mut Plan) {
    if entry.meta.owners.is_empty() || entry.meta.is_terminating() {
        return;
    }
    let mut has_live_owner = false;
    let mut has_waiting_owner = false;
    let mut is_unresolvable = false;
    // The owners that are no reason to keep the object.
    let mut stale_uids = BTreeSet::new();
    for owner in &entry.meta.owners {
        match owner_state(cluster, entry, owner) {
            OwnerState::Alive => has_live_owner = true,
            OwnerState::Absent => {
                stale_uids.insert(owner.uid.to_string());
            }
            OwnerState::InOtherNamespace => {
                plan.actions
                    .extend(invalid_namespace_event(cluster, entry, owner));
                stale_uids.insert(owner.uid.to_string());
            }
            OwnerState::Unresolvable => {
                plan.actions
                    .extend(invalid_namespace_event(cluster, entry, owner));
                is_unresolvable = true;
            }
            OwnerState::WaitsForDependents => {
                has_waiting_owner = true;
                stale_uids.insert(owner.uid.to_string());
            }
        }
    }
    if is_unresolvable {
        return;
    }
    if stale_uids.is_empty() {
        return;
    }
    let action = if has_live_owner {
        update_metadata(cluster, entry, move |metadata| {
            remove_owners(metadata, &stale_uids)
        })
    } else {
        delete(
            cluster,
            entry,
            propagation_for(cluster, entry, has_waiting_owner),
        )
    };
    plan.actions.extend(action);
}

/// The warning Event for an owner reference that crosses a namespace boundary.
fn invalid_namespace_event(cluster: &Cluster, entry: &Entry, owner: &Owner) -> Option<Action> {
    let catalog = cluster.catalog();
    let resource_type = catalog.by_key(&entry.key)?;
    let non_empty = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    let namespace = &entry.meta.namespace;
    let about = ObjectReference {
        api_version: Some(resource_type.api_version()),
        kind: non_empty(&resource_type.kind),
        namespace: non_empty(namespace),
        name: non_empty(&entry.meta.name),
        uid: non_empty(&entry.meta.uid),
        ..ObjectReference::default()
    };
    let message = format!(
        "ownerRef [{}/{}, namespace: {namespace}, name: {}, uid: {}] does not exist in namespace {namespace:?}",
        owner.api_version, owner.kind, owner.name, owner.uid
    );
    Some(Action::Emit(EventRecord::warning(
        about,
        "garbage-collector-controller",
        "OwnerRefInvalidNamespace",
        message,
    )))
}

/// Chooses how to delete an object that has no live owner. Its finalizers decide. Without them, an
/// owner's foreground deletion is passed on to the object's dependents.
fn propagation_for(cluster: &Cluster, entry: &Entry, has_waiting_owner: bool) -> Propagation {
    let has_dependents = || {
        OwnerId::of(&entry.meta)
            .dependents(cluster)
            .next()
            .is_some()
    };
    if has_finalizer(entry, ORPHAN) {
        Propagation::Orphan
    } else if has_finalizer(entry, FOREGROUND) || (has_waiting_owner && has_dependents()) {
        Propagation::Foreground
    } else {
        Propagation::Background
    }
}

/// Removes the reference to the owner from each dependent, and then the owner's `orphan` finalizer.
/// If a write to a dependent fails, the plan stops there, so the finalizer stays.
fn orphan_dependents(
    cluster: &Cluster,
    owner: &Arc<Entry>,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) {
    let uid = owner.meta.uid.as_str();
    let dependents = OwnerId::of(&owner.meta).dependents(cluster).take(BATCH);
    plan.actions.extend(dependents.filter_map(|dependent| {
        let uids = BTreeSet::from([uid.to_owned()]);
        update_metadata(cluster, dependent, move |metadata| {
            remove_owners(metadata, &uids)
        })
    }));
    if plan.actions.len() < BATCH {
        // This is the last batch. Also orphan the dependents that extension API servers store.
        let orphan = Operation::Orphan {
            owner: owner.meta.uid.clone(),
        };
        plan.actions
            .extend(extension_servers::operation(cluster, context, orphan));
        plan.actions
            .extend(update_metadata(cluster, owner, |metadata| {
                remove_finalizer(metadata, ORPHAN)
            }));
    } else {
        plan.again(time::after(context.now, 1));
    }
}

/// Foreground deletion: deletes the dependents, and removes the owner's finalizer once no dependent
/// with `blockOwnerDeletion` is left.
fn wait_for_dependents(
    cluster: &Cluster,
    owner: &Arc<Entry>,
    context: &ReconcileContext<'_>,
    plan: &mut Plan,
) {
    let uid = owner.meta.uid.as_str();
    let is_blocking =
        |dependent: &Arc<Entry>| !is_event(dependent) && blocks(&dependent.meta.owners, uid);
    let dependents = || OwnerId::of(&owner.meta).dependents(cluster);
    if !dependents().any(is_blocking) {
        // Let the owner's deletion finish. Any remaining dependents are still collected below.
        plan.isolate(update_metadata(cluster, owner, |metadata| {
            remove_finalizer(metadata, FOREGROUND)
        }));
    } else if waits_for_itself(cluster, owner) {
        // Break the cycle: this object stops blocking its own owners.
        plan.isolate(update_metadata(cluster, owner, clear_block_owner_deletion));
    }
    collect_dependents(cluster, dependents(), context, plan);
}

/// Whether the owner is in a cycle of foreground deletions that block each other, and so would
/// never finish.
fn waits_for_itself(cluster: &Cluster, owner: &Entry) -> bool {
    let mut visited = BTreeSet::new();
    let mut to_visit = vec![OwnerId::of(&owner.meta)];
    while let Some(next) = to_visit.pop() {
        for dependent in next.dependents(cluster) {
            let meta = &dependent.meta;
            let is_blocking = blocks(&meta.owners, next.uid);
            if !is_blocking || !meta.is_terminating() || !has_finalizer(dependent, FOREGROUND) {
                continue;
            }
            if meta.uid == owner.meta.uid {
                return true;
            }
            if visited.len() < MAX_CYCLE_SEARCH && visited.insert(meta.uid.clone()) {
                to_visit.push(OwnerId::of(meta));
            }
        }
    }
    false
}

/// Enqueues the changed object and its owners, if the change may require a deletion or unblock one.
fn affected_keys(changed: &Changed<'_>) -> Vec<ObjectName> {
    let meta = changed.meta();
    if meta.uid.is_empty() {
        return Vec::new();
    }
    let mut keys = Vec::new();
    if changed.deleted {
        // The object's dependents may now be garbage, and its owners may have waited for it.
        keys.push(queue_key(changed, &meta.uid));
        keys.extend(
            meta.owners
                .iter()
                .map(|owner| queue_key(changed, &owner.uid)),
        );
    } else if may_have_lost_an_owner(changed) || awaits_this_controller(changed.entry) {
        keys.push(queue_key(changed, &meta.uid));
    }
    // The foreground deletion of an owner may finish once this object no longer blocks it.
    if let Some(previous) = changed.previous {
        for owner in &previous.meta.owners {
            if owner.block_owner_deletion && !blocks(&meta.owners, &owner.uid) {
                keys.push(queue_key(changed, &owner.uid));
            }
        }
    }
    // Changes to Events are ignored.
    if !keys.is_empty() && is_event(changed.entry) {
        keys.clear();
    }
    keys
}

/// Whether one of the object's owners is missing, is being deleted, or is in another namespace. A
/// cluster-scoped object with owners is always checked.
fn may_have_lost_an_owner(changed: &Changed<'_>) -> bool {
    let meta = changed.meta();
    let is_alive = |owner: &Owner| {
        let found = changed.cluster.by_uid(&owner.uid);
        found.is_some_and(|found| {
            found.meta.namespace == meta.namespace && !found.meta.is_terminating()
        })
    };
    let is_cluster_scoped = meta.namespace.is_empty();
    meta.owners
        .iter()
        .any(|owner| is_cluster_scoped || !is_alive(owner))
}

/// Whether the object's deletion waits for a finalizer that this controller removes.
fn awaits_this_controller(entry: &Entry) -> bool {
    entry.meta.is_terminating()
        && (has_finalizer(entry, FOREGROUND) || has_finalizer(entry, ORPHAN))
}

/// When a CRD changes, enqueues the objects that refer to a missing owner of the CRD's kind. These
/// objects were not collected while the kind was unknown.
fn dependents_of_new_kind(changed: &Changed<'_>) -> Vec<ObjectName> {
    // A new kind becomes known through an update of its CRD, so ignore the creation of a CRD. That
    // also skips the initial list when the controller starts, which enqueues every dependent
    // anyway.
    if changed.deleted || changed.previous.is_none() {
        return Vec::new();
    }
    let cluster = changed.cluster;
    let catalog = cluster.catalog();
    let Some(definition) = catalog.definition(&changed.meta().name) else {
        return Vec::new();
    };
    let is_missing = |owner: &Owner| cluster.by_uid(&owner.uid).is_none();
    cluster
        .owned_by_kind(
            &definition.spec.group,
            &definition.status.accepted_names.kind,
        )
        .into_iter()
        .filter(|dependent| dependent.meta.owners.iter().any(is_missing))
        .map(|dependent| queue_key(changed, &dependent.meta.uid))
        .collect()
}

/// The work queue key for a UID. The key also has the object's namespace, so that the queue is fair
/// between namespaces.
fn queue_key(changed: &Changed<'_>, uid: &str) -> ObjectName {
    let found = changed.cluster.by_uid(uid);
    let meta = found.as_ref().map_or(changed.meta(), |entry| &entry.meta);
    ObjectName::new(meta.namespace.clone(), uid)
}

/// Whether one of a dependent's owner references blocks the deletion of the owner with this UID.
fn blocks(references: &[Owner], owner_uid: &str) -> bool {
    references
        .iter()
        .any(|owner| owner.uid == owner_uid && owner.block_owner_deletion)
}

/// Whether the object is an Event. This controller ignores changes to Events, so it would not
/// notice that a blocking Event is gone, and the owner would wait for ever. An Event therefore
/// never blocks the deletion of its owner.
fn is_event(entry: &Entry) -> bool {
    entry.key.kind_prefix() == Event::resource_type().prefix(None).start.as_str()
}

fn has_finalizer(entry: &Entry, finalizer: &str) -> bool {
    entry.meta.finalizers.iter().any(|name| name == finalizer)
}

fn delete(cluster: &Cluster, entry: &Entry, propagation: Propagation) -> Option<Action> {
    Some(Action::Delete {
        resource_type: cluster.catalog().by_key(&entry.key)?.clone(),
        name: ObjectName::new(entry.meta.namespace.clone(), entry.meta.name.clone()),
        how: Deletion {
            uid: entry.meta.uid.clone(),
            propagation: Some(propagation),
            revision: Some(entry.revision),
            ..Deletion::default()
        },
        events: None,
    })
}

/// Returns an update that applies `change` to the object's metadata, or `None` if its kind is
/// unknown. To save memory, the updated object is built only when the write is sent.
fn update_metadata(
    cluster: &Cluster,
    entry: &Arc<Entry>,
    change: impl Fn(&mut Value) + Send + Sync + 'static,
) -> Option<Action> {
    let (resource_type, entry) = (cluster.catalog().by_key(&entry.key)?.clone(), entry.clone());
    let batching = if *resource_type == *Pod::resource_type() {
        Batching::PodUpdate
    } else {
        Batching::Alone
    };
    let is_large = entry.is_large();
    let is_slow = is_slow_to_encode(&entry);
    let build = move || {
        // The store holds only JSON objects.
        let mut object: Value = serde_json::from_slice(&entry.json).unwrap_or_default();
        change(&mut object["metadata"]);
        if resource_type.custom.is_some() {
            // A custom resource may be stored in a version that is no longer served.
            object["apiVersion"] = resource_type.api_version().into();
        }
        Action::Update {
            resource_type: resource_type.clone(),
            name: ObjectName::new(entry.meta.namespace.clone(), entry.meta.name.clone()),
            object: object.into(),
        }
    };
    let update = Action::deferred(batching, build);
    Some(update.large_if(is_large).offloaded_if(is_slow))
}

fn remove_owners(metadata: &mut Value, uids: &BTreeSet<String>) {
    if let Some(owners) = metadata["ownerReferences"].as_array_mut() {
        owners.retain(|owner| !owner["uid"].as_str().is_some_and(|uid| uids.contains(uid)));
    }
}

/// Clears `blockOwnerDeletion` in all owner references.
fn clear_block_owner_deletion(metadata: &mut Value) {
    for owner in metadata["ownerReferences"]
        .as_array_mut()
        .into_iter()
        .flatten()
    {
        owner["blockOwnerDeletion"] = false.into();
    }
}

fn remove_finalizer(metadata: &mut Value, finalizer: &str) {
    if let Some(finalizers) = metadata["finalizers"].as_array_mut() {
        finalizers.retain(|name| name != finalizer);
    }
}

#[cfg(test)]
mod tests;
