//! Collects garbage where the owner or the dependent is stored in an extension (aggregated) API server.
//!
//! An object is *local* if it is in this cluster's own store, and *remote* if an extension server
//! stores it. A *sweep* lists the remote objects, finds the owners that no longer exist, and
//! deletes or updates their dependents. [`Internal`] is the in-process API client.

use super::owners::{self, GcAction, GcObject};
use super::resources::{self, Item, StoredKind};
use crate::request::freshness;
use crate::request::offload;
use crate::transport::internal::Internal;
use caravel_api::percent;
use caravel_api::{ApiError, KeyRange};
use caravel_store::Snapshot;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use std::collections::{BTreeMap, BTreeSet};

/// The rounds of one sweep. Each round handles one more level of dependents, and the next sweep handles deeper levels.
const MAX_ROUNDS: usize = 4;

impl Internal {
    /// Runs one sweep. An unavailable server is skipped without an error, since its APIService already reports that.
    ///
    /// # Errors
    /// The first write that failed. The round's other writes were still attempted.
    pub async fn collect_extensions(&self) -> Result<(), ApiError> {
        for _ in 0..MAX_ROUNDS {
            let (kinds, mut failures) = resources::kinds(&self.loopback.aggregator);
            if kinds.is_empty() {
                break;
            }
            let mut objects = self.list_remote_objects(&kinds, &mut failures).await;
            // The snapshot is newer than the lists, so it contains every existing local owner
            // of the listed objects.
            let snapshot = freshness::current(&self.loopback.pipeline.store).await?;
            objects
                .extend(offload::run(offload::LARGE, || local_dependents(&snapshot, &kinds)).await);
            let gone = self.gone_owners(&snapshot, &kinds, &objects).await;
            let all_servers_listed = failures.is_empty();
            let actions = owners::plan(&objects, &gone, all_servers_listed);
            if actions.is_empty() {
                break;
            }
            self.apply_all(actions).await?;
        }
        Ok(())
    }

    /// Orphans the remote dependents of a local object: removes their references to the UID
    /// `owner`.
    ///
    /// # Errors
    /// A list or a patch failed, so a dependent may still have the reference. The owner must not be
    /// deleted yet, or a later sweep would delete that dependent.
    pub async fn orphan_extensions(&self, owner: &str) -> Result<(), ApiError> {
        let (kinds, mut failures) = resources::kinds(&self.loopback.aggregator);
        let objects = self.list_remote_objects(&kinds, &mut failures).await;
        let actions = objects
            .iter()
            .filter_map(|object| object.disown(|uid| uid == owner));
        self.apply_all(actions.collect()).await?;
        match failures.into_iter().next() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Lists the objects of all `kinds`. A list that fails is skipped, and is added to `failures`.
    async fn list_remote_objects(
        &self,
        kinds: &[StoredKind],
        failures: &mut Vec<ApiError>,
    ) -> Vec<GcObject> {
        let (mut objects, mut seen) = (Vec::new(), BTreeSet::new());
        for kind in kinds {
            let listed = match self.list_if_served(&kind.collection(None)).await {
                Ok(listed) => listed,
                Err(error) => {
                    failures.push(error);
                    continue;
                }
            };
            for meta in listed {
                // Each version of a kind lists the same objects.
                if let (Some(name), Some(uid)) = (&meta.name, &meta.uid)
                    && seen.insert(uid.clone())
                {
                    let path = kind.path(meta.namespace.as_deref(), name);
                    objects.push(GcObject {
                        path,
                        meta,
                        is_remote: true,
                    });
                }
            }
        }
        objects
    }

    /// The UIDs of the owners that are confirmed not to exist. An owner is *missing* if it is
    /// neither among `objects` nor in the snapshot. The owner's kind decides how that is treated:
    ///
    /// - A missing local owner is gone, because the snapshot is current.
    /// - A missing remote owner is gone only if a second list of its kind lacks it too.
    /// - An owner of an unknown kind never counts as gone.
    async fn gone_owners(
        &self,
        snapshot: &Snapshot,
        kinds: &[StoredKind],
        objects: &[GcObject],
    ) -> BTreeSet<String> {
        let listed: BTreeSet<&str> = objects.iter().map(GcObject::uid).collect();
        let is_missing = |owner: &&OwnerReference| {
            !listed.contains(&*owner.uid) && snapshot.by_uid(&owner.uid).is_none()
        };
        let catalog = snapshot.catalog();
        let mut gone = BTreeSet::new();
        // The UIDs of the missing remote owners, by the path of their kind's collection.
        let mut unconfirmed: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for object in objects {
            let namespace = object.meta.namespace.as_ref();
            let has_namespace = namespace.is_some_and(|name| !name.is_empty());
            // A cluster-scoped object cannot have a namespaced owner. Such a reference is ignored.
            let can_reference = |is_owner_namespaced: bool| has_namespace || !is_owner_namespaced;
            for owner in object.owners().iter().filter(is_missing) {
                let is_owner_kind = |kind: &&StoredKind| {
                    kind.api_version == owner.api_version && kind.kind == owner.kind
                };
                // The catalog has the local kinds, and `kinds` has the remote ones.
                if let Some(resource_type) = catalog.by_api_version(&owner.api_version, &owner.kind)
                {
                    if can_reference(resource_type.is_namespaced()) {
                        gone.insert(owner.uid.clone());
                    }
                } else if let Some(kind) = kinds
                    .iter()
                    .find(is_owner_kind)
                    .filter(|kind| can_reference(kind.namespaced))
                {
                    unconfirmed
                        .entry(kind.collection(None))
                        .or_default()
                        .insert(&owner.uid);
                }
            }
        }
        // List again, since an owner may be newer than the first list, or that list may have failed.
        for (collection, mut uids) in unconfirmed {
            if let Ok(all) = self.list_metadata(&collection).await {
                for uid in all.iter().filter_map(|meta| meta.uid.as_deref()) {
                    uids.remove(uid);
                }
                gone.extend(uids.into_iter().map(str::to_owned));
            }
        }
        gone
    }

    /// Attempts every action, and returns the first error.
    async fn apply_all(&self, actions: Vec<GcAction>) -> Result<(), ApiError> {
        let mut outcome = Ok(());
        for action in actions {
            let done = match action {
                GcAction::Delete {
                    path,
                    preconditions,
                } => self.remove(&path, preconditions).await,
                GcAction::Patch { path, patch } => self.merge_at(&path, &patch).await,
            };
            outcome = outcome.and(done);
        }
        outcome
    }
}

/// The local objects that have an owner in the API group of one of `kinds`.
fn local_dependents(snapshot: &Snapshot, kinds: &[StoredKind]) -> Vec<GcObject> {
    let groups: BTreeSet<&str> = kinds.iter().map(|kind| group(&kind.api_version)).collect();
    let (catalog, everything) = (snapshot.catalog(), KeyRange::all());
    let owned = snapshot.list(&everything).filter(|entry| {
        let mut owners = entry.meta.owners.iter();
        owners.any(|owner| groups.contains(group(&owner.api_version)))
    });
    let objects = owned.filter_map(|entry| {
        let resource_type = catalog.by_key(&entry.key)?;
        let meta = serde_json::from_slice::<Item>(&entry.json).ok()?.metadata;
        let namespace = meta
            .namespace
            .as_deref()
            .filter(|_| resource_type.is_namespaced());
        let collection = resources::collection(
            &resource_type.api_version(),
            &resource_type.plural,
            namespace,
        );
        let path = format!("{collection}/{}", percent::encode(&entry.meta.name));
        Some(GcObject {
            path,
            meta,
            is_remote: false,
        })
    });
    objects.collect()
}

fn group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}
