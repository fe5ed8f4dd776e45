//! Adoption and release: a workload adopts the objects that its selector matches and that have no controller, and
//! releases its own objects that the selector no longer matches.
//!
//! Follows `pkg/controller/controller_ref_manager.go`. An object that has another controller is
//! never changed.
//!
//! As in upstream, to *claim* objects is to decide which of them to keep, adopt and release.

use std::sync::Arc;

use caravel_api::{Kind, ObjectMetaExt, ObjectName, Selector};
use caravel_store::Entry;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, its_controller};
use crate::engine::writes::action::Action;
use crate::engine::writes::deferred::BURST;
use crate::query::outline::{Outline, Outlined, outlines};
use crate::query::ownership::OwnerId;
use crate::query::selectors::{Selects, selecting};

/// The objects that an owner controls and selects, and the adoptions and releases that are due.
pub struct Claimed<K> {
    /// The objects that the owner keeps. An `Outline` is an object without its large fields.
    pub owned: Vec<Outline<K>>,
    /// The writes that adopt and release objects. If there are any, the caller makes only these
    /// writes, and continues in the next reconcile, which sees their result.
    pub actions: Vec<Action>,
}

pub fn controller_of(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata
        .owner_references
        .iter()
        .flatten()
        .find(|owner| owner.controller == Some(true))
}

/// The reference by which `owner` controls an object.
pub fn controller_reference<O: Kind>(owner: &O) -> OwnerReference {
    let metadata = owner.metadata();
    OwnerReference {
        api_version: O::resource_type().api_version(),
        kind: O::resource_type().kind.to_string(),
        name: metadata.name().to_owned(),
        uid: metadata.uid().to_owned(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// An event handler for owners of kind `O`. Enqueues the changed object's controller. If the object
/// has no controller, it enqueues the owners whose selectors match the object.
pub fn controller_or_adopters<O: Selects>(changed: &Changed<'_>) -> Vec<ObjectName> {
    let mut owners = its_controller::<O>(changed);
    if !changed.deleted && changed.meta().controller().is_none() {
        owners.extend(selecting::<O>(changed.cluster, changed.meta()));
    }
    owners
}

/// The objects of kind `K` that `owner` controls or might adopt, in key order.
pub fn candidates<K: Outlined, O: Kind>(
    cluster: &Cluster,
    owner: &O,
    selector: &Selector,
) -> Vec<Outline<K>> {
    outlines(candidate_entries::<K>(
        cluster,
        owner.metadata().into(),
        selector,
    ))
    .collect()
}

/// Like [`candidates`], but returns the store's entries without decoding them.
pub fn candidate_entries<'a, K: Kind>(
    cluster: &'a Cluster,
    owner: OwnerId<'a>,
    selector: &Selector,
) -> Vec<&'a Arc<Entry>> {
    let controls = |entry: &&Arc<Entry>| {
        entry
            .meta
            .controller()
            .is_some_and(|controller| controller.uid == owner.uid)
    };
    let mut entries: Vec<_> = owner.entries::<K>(cluster).filter(controls).collect();
    entries.extend(cluster.select_orphans::<K>(owner.namespace, selector));
    entries.sort_by_key(|entry| &entry.key);
    entries
}

/// Sorts `candidates` into those that `owner` keeps, adopts and releases. An orphan is adopted only if it is
/// `adoptable`.
pub fn claim<K: Outlined, O: Kind>(
    candidates: impl IntoIterator<Item = Outline<K>>,
    owner: &O,
    selector: &Selector,
    adoptable: fn(&K) -> bool,
) -> Claimed<K> {
    claim_with_finalizer(candidates, owner, selector, adoptable, None)
}

/// As [`claim`], but adoption also adds `finalizer` to an object, and release removes it.
pub fn claim_with_finalizer<K: Outlined, O: Kind>(
    candidates: impl IntoIterator<Item = Outline<K>>,
    owner: &O,
    selector: &Selector,
    adoptable: fn(&K) -> bool,
    finalizer: Option<&'static str>,
) -> Claimed<K> {
    let uid = owner.metadata().uid();
    let owner_is_active = owner.metadata().deletion_timestamp.is_none();
    let mut claimed = Claimed {
        owned: Vec::new(),
        actions: Vec::new(),
    };
    let reference = controller_reference(owner);
    for object in candidates {
        // Limit the writes of one reconcile. The remaining objects are handled in the next one.
        if claimed.actions.len() >= BURST {
            break;
        }
        let metadata = object.metadata();
        let matches = selector.matches(metadata.labels.as_ref().unwrap_or(&Default::default()));
        match controller_of(metadata) {
            // The object has another controller.
            Some(controller) if controller.uid != uid => {}
            // Keep an object that `owner` controls and still selects.
            Some(_) if matches => claimed.owned.push(object),
            // Release an object that `owner` controls and no longer selects.
            Some(_) if owner_is_active => {
                let uid = uid.to_owned();
                claimed.actions.push(object.update(move |released| {
                    release(released.metadata_mut(), &uid, finalizer);
                }));
            }
            // Adopt an orphan that `owner` selects.
            None if matches
                && owner_is_active
                && metadata.deletion_timestamp.is_none()
                && adoptable(&object) =>
            {
                let reference = reference.clone();
                claimed.actions.push(object.update(move |adopted| {
                    adopt(adopted.metadata_mut(), &reference, finalizer);
                }));
            }
            // Other orphans are ignored, and a terminating owner adopts and releases nothing.
            _ => {}
        }
    }
    claimed
}

fn release(metadata: &mut ObjectMeta, owner_uid: &str, finalizer: Option<&str>) {
    if let Some(owners) = &mut metadata.owner_references {
        owners.retain(|owner| owner.uid != owner_uid);
    }
    if let Some(finalizers) = &mut metadata.finalizers {
        finalizers.retain(|name| Some(name.as_str()) != finalizer);
    }
}

fn adopt(metadata: &mut ObjectMeta, reference: &OwnerReference, finalizer: Option<&str>) {
    let owners = metadata.owner_references.get_or_insert_default();
    // The object may already refer to the same owner, without `controller: true`.
    owners.retain(|owner| owner.uid != reference.uid);
    owners.push(reference.clone());
    if let Some(finalizer) = finalizer {
        let finalizers = metadata.finalizers.get_or_insert_default();
        if !finalizers.iter().any(|name| name == finalizer) {
            finalizers.push(finalizer.to_owned());
        }
    }
}
