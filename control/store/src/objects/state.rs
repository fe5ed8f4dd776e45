//! The replicated state: an ordered, persistent map from key to entry, and the indexes derived from it.
//!
//! `apply` is a pure function of the state and the transaction. It uses no clock and no randomness,
//! so every replica gets the same result. Cloning the state takes constant time, so snapshots are
//! cheap. Indexes are rebuilt when the state is loaded, and are never stored.
//!
//! An [`Entry`] is one stored object. A [`Splice`] is an update that is encoded as a delta.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Bound;
use std::sync::Arc;

use caravel_api::{Encoded, Key, KeyRange, Meta, Revision, Uid};
use imbl::{OrdMap, OrdSet};

use crate::objects::catalog::Catalogs;
use crate::objects::entry::{Entry, Objects, meta_size};
use crate::objects::query::view::Views;
use crate::objects::stubs::Stubs;
use crate::objects::txn::hints::SharedHints;
use crate::objects::txn::{Change, Committed, Conflict, Expect, Txn};
use crate::objects::usage::Usage;
use crate::replication::level::Level;
use crate::replication::splice::Splice;
use crate::watch::event::Event;

pub(crate) mod redo;
mod reparse;
mod sharing;
#[cfg(test)]
mod tests;

/// The estimated bytes of an object's key and of its record's header.
const RECORD_OVERHEAD: u64 = 200;
/// The revision that is reported for a key that has no object.
const ABSENT: Revision = Revision(0);

/// All objects of the cluster at one revision.
#[derive(Clone, Default)]
pub struct State {
    revision: Revision,
    level: Level,
    /// The objects by their kind's key prefix, so that counting a kind is O(1) and a lookup compares only keys of that
    /// kind.
    kinds: OrdMap<Arc<str>, Objects>,
    by_uid: OrdMap<Uid, Key>,
    by_owner: OrdSet<(Uid, Key)>,
    by_node: OrdSet<(Arc<str>, Key)>,
    count: usize,
    /// The bytes of all objects' JSON.
    bytes: u64,
    /// The estimated bytes of all objects' parsed metadata.
    meta_bytes: usize,
    /// The bytes that count towards the datastore's quota.
    usage: Usage,
    /// The key ranges whose objects are replaced with *stubs*, which keep only a key and a
    /// revision. This saves memory in tools that do not need the content.
    stubs: Option<Arc<Stubs>>,
    /// The cached catalog of resource types, which is built from the CRDs.
    pub(crate) catalogs: Arc<Catalogs>,
    /// The cached aggregates over the objects of a kind.
    pub(crate) views: Arc<Views>,
}

/// A Raft snapshot: a shared handle on a state.
#[derive(Clone)]
pub struct Image(pub(crate) Arc<State>);

/// The effect of one change on one key, for watchers and for the disk.
pub(crate) struct Changed {
    pub entry: Arc<Entry>,
    pub previous: Option<Arc<Entry>>,
    pub deleted: bool,
}

/// Why a transaction changed nothing.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotDone {
    #[error(transparent)]
    Conflict(#[from] Conflict),
    /// A splice does not fit the object at the revision that it was computed from, so this replica's state has
    /// diverged.
    #[error("{0} differs from other replicas at its revision: this replica's state has diverged")]
    Differs(Key),
}

impl State {
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The cluster's feature level: the newest version of the log entry formats that may be
    /// applied.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Raises the level to `to`. It is never lowered.
    pub(crate) fn raise_level(&mut self, to: Level) {
        self.level = self.level.max(to);
    }

    /// The number of objects of all kinds.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Bytes of all objects as JSON, and of their parsed metadata.
    pub(crate) fn memory(&self) -> u64 {
        self.bytes + self.meta_bytes as u64
    }

    /// Bytes of all objects as JSON.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The approximate size of all objects on disk or in a snapshot, including their keys and the
    /// headers of their records.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.bytes + self.count as u64 * RECORD_OVERHEAD
    }

    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    /// Sets the key ranges whose objects are replaced with stubs. It affects only objects that are inserted later.
    pub(crate) fn set_stubs(&mut self, stubs: Option<Arc<Stubs>>) {
        self.stubs = stubs;
    }

    pub fn get(&self, key: &Key) -> Option<&Arc<Entry>> {
        self.kinds.get(key.kind_prefix())?.get(key)
    }

    pub(crate) fn kinds(&self) -> impl Iterator<Item = (&Arc<str>, &Objects)> {
        self.kinds.iter()
    }

    pub(crate) fn kind(&self, prefix: &str) -> Option<&Objects> {
        self.kinds.get(prefix)
    }

    /// Every entry after `key`, or all entries if `key` is `None`. They are ordered by kind and
    /// then by key, which differs from the order of the keys alone.
    pub(crate) fn entries_after(
        &self,
        key: Option<&Key>,
    ) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        // The result has two parts: the rest of the kind that `key` is in, and all later kinds.
        let own_kind = key.and_then(|key| {
            let objects = self.kinds.get(key.kind_prefix())?;
            Some(objects.range((Bound::Excluded(key.clone()), Bound::<Key>::Unbounded)))
        });
        let rest_of_kind = own_kind.into_iter().flatten();
        let from: Bound<Arc<str>> = match key {
            Some(key) => Bound::Excluded(Arc::from(key.kind_prefix())),
            None => Bound::Unbounded,
        };
        let later_kinds = self
            .kinds
            .range((from, Bound::<Arc<str>>::Unbounded))
            .flat_map(|(_, objects)| objects.iter());
        rest_of_kind.chain(later_kinds).map(|(_, entry)| entry)
    }

    pub(crate) fn key_of(&self, uid: &Uid) -> Option<&Key> {
        self.by_uid.get(uid)
    }

    pub(crate) fn owned_by(&self, owner: &Uid) -> impl Iterator<Item = &Key> + use<'_> {
        let owner = owner.clone();
        self.by_owner
            .range((owner.clone(), Key::default())..)
            .take_while(move |(of, _)| *of == owner)
            .map(|(_, key)| key)
    }

    pub(crate) fn on_node(&self, node: &str) -> impl Iterator<Item = &Key> + use<'_> {
        let node: Arc<str> = Arc::from(node);
        self.by_node
            .range((node.clone(), Key::default())..)
            .take_while(move |(of, _)| *of == node)
            .map(|(_, key)| key)
    }

    fn revision_or_absent(&self, key: &Key) -> Revision {
        self.get(key).map_or(ABSENT, |entry| entry.revision)
    }

    /// Checks every expectation of `txn`, and returns the first conflict.
    pub fn check(&self, txn: &Txn) -> Result<(), Conflict> {
        for change in &txn.changes {
            let revision = self.revision_or_absent(change.key());
            let holds = match change.expect() {
                Expect::Absent => revision == ABSENT,
                Expect::At(expected) => revision == expected && revision != ABSENT,
                Expect::Any => true,
            };
            if !holds {
                return Err(Conflict {
                    key: change.key().clone(),
                    revision,
                });
            }
        }
        Ok(())
    }

    /// Applies all of `txn`, or nothing if an expectation does not hold. The changes are appended to `changed`.
    ///
    /// The two steps that can fail come first: checking the expectations, and computing the objects
    /// of the splices. Each put, splice, or deletion of an existing key then takes one revision.
    pub(crate) fn apply(
        &mut self,
        txn: &Txn,
        changed: &mut Vec<Changed>,
    ) -> Result<Committed, NotDone> {
        // Hints are objects that the sender has already decoded or spliced. They only save work,
        // and are not replicated.
        let hints = txn.hints.take();
        self.check(txn)?;
        let (revision_before, changed_before) = (self.revision.0, changed.len());
        let mut spliced_objects = self.objects_of_splices(txn, hints.spliced)?.into_iter();
        let mut revisions = Vec::with_capacity(txn.changes.len());
        for change in &txn.changes {
            let revision = match change {
                Change::Check { .. } => self.revision_or_absent(change.key()),
                Change::Put { key, object, .. } => self.put(key, object, changed),
                Change::Splice { key, .. } => {
                    let Some(object) = spliced_objects.next() else {
                        return Err(NotDone::Differs(key.clone()));
                    };
                    self.put(key, &object, changed)
                }
                Change::Delete { key, .. } => self.delete(key, changed),
            };
            revisions.push(revision);
        }
        // Cache the already decoded objects in their new entries. An entry is found by its
        // revision, because `appended` has one entry per revision, but none for a `Change::Check`.
        let appended = &changed[changed_before..];
        let first_revision = revision_before + 1;
        for (index, make_decoded) in hints.decoded {
            if let Some(Change::Put { .. } | Change::Splice { .. }) = txn.changes.get(index) {
                let position = (revisions[index].0 - first_revision) as usize;
                let entry = &appended[position].entry;
                entry.set_decoded(make_decoded(entry.revision));
            }
        }
        debug_assert_eq!(
            self.revision.0 - revision_before,
            (changed.len() - changed_before) as u64,
            "each change takes one revision, and nothing else does"
        );
        debug_assert_eq!(
            self.count,
            self.kinds.values().map(Objects::len).sum::<usize>(),
            "the count is that of the objects"
        );
        debug_assert!(
            self.by_uid.len().max(self.by_node.len()) <= self.count,
            "an index holds an object once at most"
        );
        Ok(Committed {
            revision: self.revision,
            revisions,
        })
    }

    fn put(&mut self, key: &Key, object: &Encoded, changed: &mut Vec<Changed>) -> Revision {
        self.revision.0 += 1;
        let mut entry = Entry::new(key.clone(), self.revision, object);
        self.share(&mut entry);
        let entry = Arc::new(entry);
        let previous = self.insert(entry.clone());
        changed.push(Changed {
            entry,
            previous,
            deleted: false,
        });
        self.revision
    }

    /// Returns the deletion's revision, or `ABSENT` if there is nothing to delete.
    fn delete(&mut self, key: &Key, changed: &mut Vec<Changed>) -> Revision {
        let Some(previous) = self.remove(key) else {
            return ABSENT;
        };
        self.revision.0 += 1;
        // Watchers get the object's last content, with the deletion's revision.
        let entry = Arc::new(Entry::new(key.clone(), self.revision, &previous.encoded()));
        changed.push(Changed {
            entry,
            previous: Some(previous),
            deleted: true,
        });
        self.revision
    }

    /// Makes `entry` share equal metadata with the entries next to it in key order, to save memory.
    fn share(&self, entry: &mut Entry) {
        // A stub is recognized by the memory address of its metadata, which sharing could change.
        // So nothing is shared while there are stubs.
        if self.stubs.is_none()
            && let Some(objects) = self.kind(entry.key.kind_prefix())
        {
            sharing::share(entry, objects);
        }
    }

    /// Returns the new object of each splice in `txn`, in order. `hinted` has the objects from the
    /// transaction's hints, each with the index of its change. The caller has checked the
    /// expectations.
    fn objects_of_splices(
        &self,
        txn: &Txn,
        hinted: Vec<(usize, Encoded)>,
    ) -> Result<Vec<Encoded>, NotDone> {
        let mut hinted = hinted.into_iter().peekable();
        let mut objects = Vec::new();
        for (index, change) in txn.changes.iter().enumerate() {
            if let Change::Splice { key, splice, .. } = change {
                let object = match hinted.next_if(|(hinted_index, _)| *hinted_index == index) {
                    Some((_, object)) => Some(object),
                    None => self.get(key).and_then(|old| self.apply_splice(old, splice)),
                };
                objects.push(object.ok_or_else(|| NotDone::Differs(key.clone()))?);
            }
        }
        Ok(objects)
    }

    fn apply_splice(&self, old: &Entry, splice: &Splice) -> Option<Encoded> {
        match &self.stubs {
            // A stub has no content to apply the splice to.
            Some(stubs) if stubs.covers(&old.key) => Some(old.encoded()),
            _ => reparse::updated(old, splice.onto(&old.json)?).ok(),
        }
    }

    /// Replaces each update in `txn` with a splice, if that is much smaller.
    pub(crate) fn splice(&self, mut txn: Txn) -> Txn {
        let mut hints = txn.hints.take();
        for (index, change) in txn.changes.iter_mut().enumerate() {
            let Change::Put {
                key,
                expect: Expect::At(at),
                object,
            } = change
            else {
                continue;
            };
            let old = self.get(key).filter(|old| old.revision == *at);
            if let Some(splice) = old.and_then(|old| Splice::between(&old.json, &object.json)) {
                hints.spliced.push((index, object.clone()));
                *change = Change::Splice {
                    key: key.clone(),
                    at: *at,
                    splice,
                };
            }
        }
        txn.hints = SharedHints::new(hints);
        txn
    }

    /// Hashes the whole state. Two replicas that have applied the same entries have the same digest.
    pub fn digest(&self) -> u64 {
        let mut hash = DefaultHasher::new();
        (self.level, self.revision.0).hash(&mut hash);
        for entry in self.entries_after(None) {
            (entry.key.as_bytes(), entry.revision.0, &entry.json).hash(&mut hash);
        }
        hash.finish()
    }

    /// Reverts one change. Changes of the same key must be reverted newest first.
    pub(crate) fn undo(&mut self, change: &Event) {
        match &change.previous {
            Some(previous) => self.insert(previous.clone()),
            None => self.remove(&change.entry.key),
        };
    }

    /// Inserts an entry that was read from the disk or received from another replica.
    pub(crate) fn load(&mut self, mut entry: Arc<Entry>) {
        if let Some(entry) = Arc::get_mut(&mut entry) {
            self.share(entry);
        }
        self.insert(entry);
    }

    /// Removes the matching objects without raising the revision or recording a change.
    pub(crate) fn forget_where(&mut self, matches: impl Fn(&Entry) -> bool) {
        let keys: Vec<Key> = self
            .entries_after(None)
            .filter(|entry| matches(entry))
            .map(|entry| entry.key.clone())
            .collect();
        for key in keys {
            self.remove(&key);
        }
    }

    /// Sets the revision after the objects were loaded.
    pub(crate) fn set_revision(&mut self, revision: Revision) {
        self.revision = revision;
    }

    fn insert(&mut self, mut entry: Arc<Entry>) -> Option<Arc<Entry>> {
        if let Some(stubs) = &self.stubs {
            entry = stubs.replace(entry);
        }
        let prefix = entry.key.kind_prefix();
        let previous = match self.kinds.get_mut(prefix) {
            Some(objects) => objects.insert(entry.key.clone(), entry.clone()),
            None => {
                self.kinds.insert(
                    Arc::from(prefix),
                    OrdMap::unit(entry.key.clone(), entry.clone()),
                );
                None
            }
        };
        self.bytes += entry.json.len() as u64;
        self.meta_bytes += meta_size(&entry.meta);
        match &previous {
            Some(previous) => {
                self.bytes -= previous.json.len() as u64;
                self.meta_bytes -= meta_size(&previous.meta);
                self.usage.replace(previous, &entry);
                self.reindex(&entry.key, Some(&previous.meta), Some(&entry.meta));
            }
            None => {
                self.count += 1;
                self.usage.add(&entry);
                self.reindex(&entry.key, None, Some(&entry.meta));
            }
        }
        previous
    }

    fn remove(&mut self, key: &Key) -> Option<Arc<Entry>> {
        let previous = self.kinds.get_mut(key.kind_prefix())?.remove(key)?;
        self.count -= 1;
        self.usage.remove(&previous);
        self.bytes -= previous.json.len() as u64;
        self.meta_bytes -= meta_size(&previous.meta);
        self.reindex(key, Some(&previous.meta), None);
        Some(previous)
    }

    /// Updates the indexes whose value differs between `old` and `new`. Most writes change no
    /// index.
    fn reindex(&mut self, key: &Key, old: Option<&Meta>, new: Option<&Meta>) {
        let [old_uid, new_uid] =
            [old, new].map(|meta| Some(&meta?.uid).filter(|uid| !uid.is_empty()));
        let [old_owners, new_owners] = [old, new].map(|meta| meta.map(|meta| &meta.owners));
        let [old_node, new_node] =
            [old, new].map(|meta| meta?.node.as_deref().filter(|node| !node.is_empty()));
        if old_uid != new_uid {
            // Two objects can have the same UID. Remove the UID only if it maps to this object.
            if let Some(uid) = old_uid.filter(|uid| self.by_uid.get(*uid) == Some(key)) {
                self.by_uid.remove(uid);
            }
            if let Some(uid) = new_uid {
                self.by_uid.insert(uid.clone(), key.clone());
            }
        }
        if old_owners != new_owners {
            for owner in old_owners.into_iter().flatten() {
                self.by_owner.remove(&(owner.uid.clone(), key.clone()));
            }
            for owner in new_owners.into_iter().flatten() {
                self.by_owner.insert((owner.uid.clone(), key.clone()));
            }
        }
        if old_node != new_node {
            if let Some(node) = old_node {
                self.by_node.remove(&(Arc::<str>::from(node), key.clone()));
            }
            if let Some(node) = new_node {
                self.by_node.insert((Arc::from(node), key.clone()));
            }
        }
    }
}

/// Returns the key prefix of the one kind that contains `range`, or `None` if it spans several.
pub(crate) fn single_kind(range: &KeyRange) -> Option<&str> {
    let prefix = range.start.kind_prefix();
    // A kind's prefix is `/registry/GROUP/RESOURCE/`.
    let is_full_prefix = prefix.bytes().filter(|byte| *byte == b'/').count() == 4;
    // `0` is the byte after `/`, so the range of all pods is
    // `/registry/core/pods/`..`/registry/core/pods0`. The range must not end later than that.
    let stem = prefix.strip_suffix('/')?;
    let is_within = match range.end.strip_prefix(stem) {
        Some(rest) => rest <= "0",
        None => range.end.as_str() < stem,
    };
    (is_full_prefix && is_within).then_some(prefix)
}
