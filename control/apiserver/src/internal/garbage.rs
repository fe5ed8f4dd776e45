//! Garbage collection across extension servers: lists what they hold, finds out which owners are gone, and does what `owners` decides.

use super::owners::{self, GcAction, GcObject};
use super::resources::{self, Item, StoredKind};
use crate::internal::Internal;
use crate::request::freshness;
use crate::request::offload;
use crate::request::query::escape;
use caravel_api::{ApiError, KeyRange};
use caravel_store::Snapshot;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use std::collections::{BTreeMap, BTreeSet};

/// What one round does makes the next one's work, as far down as owners go. The next sweep does the rest.
const ROUNDS: usize = 4;

impl Internal {
    /// One sweep. A server that is unavailable is passed over: its APIService says so already.
    ///
    /// # Errors
    /// The first write that was refused; the others were tried all the same.
    pub async fn collect_extensions(&self) -> Result<(), ApiError> {
        for _ in 0..ROUNDS {
            let (kinds, mut failures) = resources::kinds(&self.loopback.aggregator);
            if kinds.is_empty() {
                break;
            }
            let mut held = self.held(&kinds, &mut failures).await;
            // Newer than the lists, so that it has every owner that they name, unless that is gone.
            let snapshot = freshness::current(&self.loopback.pipeline.store).await?;
            held.extend(offload::run(offload::LARGE, || dependents(&snapshot, &kinds)).await);
            let gone = self.gone(&snapshot, &kinds, &held).await;
            let chores = owners::chores(&held, &gone, failures.is_empty());
            if chores.is_empty() {
                break;
            }
            self.do_all(chores).await?;
        }
        Ok(())
    }

    /// Takes one of our objects off its dependents in extension servers.
    ///
    /// # Errors
    /// Not every one is known to be without it; the next sweep would delete such a one once the owner is gone.
    pub async fn orphan_extensions(&self, owner: &str) -> Result<(), ApiError> {
        let (kinds, mut failures) = resources::kinds(&self.loopback.aggregator);
        let held = self.held(&kinds, &mut failures).await;
        let chores = held.iter().filter_map(|one| one.disown(|uid| uid == owner));
        self.do_all(chores.collect()).await?;
        failures.into_iter().next().map_or(Ok(()), Err)
    }

    async fn held(&self, kinds: &[StoredKind], failures: &mut Vec<ApiError>) -> Vec<GcObject> {
        let (mut held, mut seen) = (Vec::new(), BTreeSet::new());
        for kind in kinds {
            let listed = self.held_in(&kind.collection(None)).await;
            for meta in listed
                .map_err(|error| failures.push(error))
                .unwrap_or_default()
            {
                // Each version of a kind shows the same objects.
                if let (Some(name), Some(uid)) = (&meta.name, &meta.uid)
                    && seen.insert(uid.clone())
                {
                    let path = kind.path(meta.namespace.as_deref(), name);
                    held.push(GcObject {
                        path,
                        meta,
                        is_remote: true,
                    });
                }
            }
        }
        held
    }

    /// The uids of the owners that were looked for and not found.
    async fn gone(
        &self,
        snapshot: &Snapshot,
        kinds: &[StoredKind],
        held: &[GcObject],
    ) -> BTreeSet<String> {
        let listed: BTreeSet<&str> = held.iter().map(GcObject::uid).collect();
        let is_missing = |owner: &&OwnerReference| {
            !listed.contains(&*owner.uid) && snapshot.by_uid(&owner.uid).is_none()
        };
        let (catalog, mut gone) = (snapshot.catalog(), BTreeSet::new());
        let mut doubtful: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for one in held {
            // An object outside of namespaces cannot name an owner in one.
            let can_name = |namespaced: bool| {
                !namespaced
                    || one
                        .meta
                        .namespace
                        .as_ref()
                        .is_some_and(|name| !name.is_empty())
            };
            for owner in one.owners().iter().filter(is_missing) {
                let is_its = |kind: &&StoredKind| {
                    kind.api_version == owner.api_version && kind.kind == owner.kind
                };
                if let Some(resource_type) = catalog.by_api_version(&owner.api_version, &owner.kind)
                {
                    gone.extend(can_name(resource_type.is_namespaced()).then(|| owner.uid.clone()));
                } else if let Some(kind) = kinds
                    .iter()
                    .find(is_its)
                    .filter(|kind| can_name(kind.namespaced))
                {
                    doubtful
                        .entry(kind.collection(None))
                        .or_default()
                        .insert(&owner.uid);
                }
            }
        }
        // Listed again, since an owner may be newer than the first list, or that may have failed.
        for (collection, mut uids) in doubtful {
            if let Ok(all) = self.listed(&collection).await {
                for uid in all.iter().filter_map(|meta| meta.uid.as_deref()) {
                    uids.remove(uid);
                }
                gone.extend(uids.into_iter().map(str::to_owned));
            }
        }
        gone
    }

    async fn do_all(&self, chores: Vec<GcAction>) -> Result<(), ApiError> {
        let mut outcome = Ok(());
        for chore in chores {
            let done = match chore {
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

/// Our objects that have an owner of one of these kinds.
fn dependents(snapshot: &Snapshot, kinds: &[StoredKind]) -> Vec<GcObject> {
    let groups: BTreeSet<&str> = kinds.iter().map(|kind| group(&kind.api_version)).collect();
    let (catalog, everything) = (snapshot.catalog(), KeyRange::all());
    let owned = snapshot.list(&everything).filter(|entry| {
        let mut owners = entry.meta.owners.iter();
        owners.any(|owner| groups.contains(group(&owner.api_version)))
    });
    let held = owned.filter_map(|entry| {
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
        let path = format!("{collection}/{}", escape(&entry.meta.name));
        Some(GcObject {
            path,
            meta,
            is_remote: false,
        })
    });
    held.collect()
}

fn group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}
