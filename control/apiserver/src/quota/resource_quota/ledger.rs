//! Decides which writes can be committed together in one transaction, called a *batch*. The writes
//! of a batch must fit their ResourceQuotas, and must not conflict with each other. The `Ledger`
//! also sums their quota usage. All decisions use one snapshot, and there is no I/O.

use crate::replacement::replacement;
use caravel_api::{ApiError, Key, Kind, ObjectMetaExt, Revision};
use caravel_pod::resources::{self, ResourceList};
use caravel_store::{Change, Expect, Snapshot};
use k8s_openapi::api::core::v1::ResourceQuota;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The amounts that one write adds to the usage of one quota.
pub(crate) struct Charge {
    /// The quota's key in the store.
    pub key: Key,
    /// The version of the quota that admission checked the write against.
    quota: Arc<ResourceQuota>,
    hard: ResourceList,
    requested: ResourceList,
}

impl Charge {
    /// Fails with upstream's message if the quota would be exceeded. `hard` must list every
    /// resource of `requested`.
    pub(crate) fn new(
        quota: Arc<ResourceQuota>,
        hard: ResourceList,
        requested: ResourceList,
    ) -> Result<Self, String> {
        fits(
            quota.metadata.name(),
            &requested,
            &stored_usage(&quota),
            &hard,
        )?;
        let key =
            ResourceQuota::resource_type().key(quota.metadata.namespace(), quota.metadata.name());
        Ok(Self {
            key,
            quota,
            hard,
            requested,
        })
    }
}

fn stored_usage(quota: &ResourceQuota) -> ResourceList {
    resources::read(
        quota
            .status
            .as_ref()
            .and_then(|status| status.used.as_ref()),
    )
}

/// Why a write is left out of a batch.
pub(super) enum Exclusion {
    /// One of the write's own preconditions does not hold. The values are the key and its current
    /// revision.
    Conflict(Key, Revision),
    /// A quota is full or has changed, or an earlier write of the batch has the same key. The write
    /// passes through admission again after the batch.
    Deferred,
}

/// The writes that a batch has accepted so far.
pub(super) struct Ledger<'a> {
    snapshot: &'a Snapshot,
    /// The charged quotas, with their usage after the accepted writes.
    quotas: BTreeMap<Key, (Arc<ResourceQuota>, ResourceList)>,
    /// The keys of the accepted writes, and whether each is written (true) or only checked.
    keys: BTreeMap<Key, bool>,
}

impl<'a> Ledger<'a> {
    pub(super) fn new(snapshot: &'a Snapshot) -> Self {
        Self {
            snapshot,
            quotas: BTreeMap::new(),
            keys: BTreeMap::new(),
        }
    }

    /// Accepts a write with all its charges, or changes nothing.
    pub(super) fn add(&mut self, changes: &[Change], charges: &[Charge]) -> Result<(), Exclusion> {
        // A `Change::Check` is only a precondition on a key.
        let is_write = |change: &Change| !matches!(change, Change::Check { .. });
        // First check each change against the snapshot, and against the writes accepted so far.
        for change in changes {
            let key = change.key();
            let found = self.snapshot.entry(key).map(|entry| entry.revision);
            let actual = found.map_or(Expect::Absent, Expect::At);
            let precondition_holds = [Expect::Any, actual].contains(&change.expect());
            if !precondition_holds {
                return Err(Exclusion::Conflict(key.clone(), found.unwrap_or_default()));
            }
            // The store checks every precondition against the state before the transaction. Two
            // writes can therefore share a key only if neither changes that key.
            if self
                .keys
                .get(key)
                .is_some_and(|is_written| *is_written || is_write(change))
            {
                return Err(Exclusion::Deferred);
            }
        }
        // Then compute each quota's new usage.
        let mut charged = Vec::new();
        for charge in charges {
            let usage = self.usage_after(charge).ok_or(Exclusion::Deferred)?;
            charged.push((charge.key.clone(), usage));
        }
        // The ledger changes only from here on, once every check has passed.
        self.quotas.extend(charged);
        for change in changes {
            *self.keys.entry(change.key().clone()).or_default() |= is_write(change);
        }
        Ok(())
    }

    /// The quota and its usage with `charge` added. It is `None` if the charge does not fit, or if
    /// the quota was changed or deleted since admission read it.
    fn usage_after(&self, charge: &Charge) -> Option<(Arc<ResourceQuota>, ResourceList)> {
        // Start from the usage after the accepted writes, or from the stored usage if this is the
        // batch's first charge to the quota.
        let (quota, mut used) = self.quotas.get(&charge.key).cloned().or_else(|| {
            let quota = self
                .snapshot
                .entry(&charge.key)?
                .decode::<ResourceQuota>()
                .ok()?;
            let used = stored_usage(&quota);
            Some((quota, used))
        })?;
        if quota.spec != charge.quota.spec {
            return None;
        }
        fits(
            quota.metadata.name(),
            &charge.requested,
            &used,
            &charge.hard,
        )
        .ok()?;
        resources::add(&mut used, &charge.requested);
        Some((quota, used))
    }

    /// Returns one status update for each charged quota. Each update applies only if the quota has
    /// not changed since the snapshot.
    pub(super) fn into_changes(self) -> Result<Vec<Change>, ApiError> {
        let updates = self.quotas.into_iter().map(|(key, (quota, used))| {
            let mut quota = Arc::unwrap_or_clone(quota);
            quota.status.get_or_insert_default().used = Some(resources::written(&used));
            replacement(self.snapshot, key, &quota)
        });
        updates.collect()
    }
}

/// Checks that `used` plus `requested` stays within `hard`. The errors are upstream's messages.
fn fits(
    quota: &str,
    requested: &ResourceList,
    used: &ResourceList,
    hard: &ResourceList,
) -> Result<(), String> {
    let names = requested.keys().map(String::as_str);
    let unknown: Vec<&str> = names
        .clone()
        .filter(|name| !used.contains_key(*name))
        .collect();
    if !unknown.is_empty() {
        return Err(format!(
            "status unknown for quota: {quota}, resources: {}",
            unknown.join(",")
        ));
    }
    let exceeded: Vec<&str> = names
        .filter(|name| used[*name].add(&requested[*name]) > hard[*name])
        .collect();
    if exceeded.is_empty() {
        return Ok(());
    }
    let [requested, used, hard] = [requested, used, hard].map(|list| {
        exceeded
            .iter()
            .map(|name| format!("{name}={}", list[*name]))
            .collect::<Vec<_>>()
            .join(",")
    });
    Err(format!(
        "exceeded quota: {quota}, requested: {requested}, used: {used}, limited: {hard}"
    ))
}
