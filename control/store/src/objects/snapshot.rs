//! An immutable view of the whole state at one revision. Taking a snapshot is O(1), and holding it
//! keeps its objects in memory.
//!
//! The controllers, the scheduler and the API server all read these snapshots, and have no informer
//! caches of their own.
//!
//! Each read calls `visits::count`, which counts the accessed objects, so that tests can limit the
//! work of a query.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use caravel_api::definition::DEFINITIONS;
use caravel_api::key::ROOT;
use caravel_api::{Catalog, Encoded, Key, KeyRange, Kind, ObjectName, Revision, Uid};
use parking_lot::Mutex;

use crate::objects::entry::{Entry, Undecodable};
use crate::objects::query::{view, visits};
use crate::objects::state::{State, single_kind};
use crate::objects::txn::Txn;
use crate::objects::usage::Usage;

mod indexed;

/// The state at one revision.
pub struct Snapshot {
    state: Arc<State>,
    /// Caches the indexes and other derived values that were read from this snapshot. The store
    /// itself keeps only the newest version of each value. Without this cache, the reader of an old
    /// snapshot would have to derive the old version again at each read.
    views: Mutex<BTreeMap<view::Name, view::Value>>,
}

impl Clone for Snapshot {
    fn clone(&self) -> Self {
        Snapshot::new(self.state.clone())
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Snapshot({} objects at {})",
            self.state.count(),
            self.revision()
        )
    }
}

impl Snapshot {
    /// Returns every kind that is served in this state. It is cached until a CRD changes.
    pub fn catalog(&self) -> Catalog {
        let (group, plural) = DEFINITIONS;
        match self.state().kind(&[ROOT, group, "/", plural, "/"].concat()) {
            Some(definitions) if !definitions.is_empty() => self.state().catalogs.of(definitions),
            _ => Catalog::built_in(),
        }
    }

    /// A snapshot of these objects that belongs to no store.
    pub fn detached(objects: impl IntoIterator<Item = (Key, Encoded)>) -> Self {
        let mut state = State::default();
        for (key, object) in objects {
            // If a key is given twice, its first object is kept.
            drop(state.apply(&Txn::create(key, object), &mut Vec::new()));
        }
        Snapshot::new(Arc::new(state))
    }

    pub(crate) fn new(state: Arc<State>) -> Self {
        Snapshot {
            state,
            views: Mutex::default(),
        }
    }

    pub(crate) fn shared(&self) -> Arc<State> {
        self.state.clone()
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    pub fn revision(&self) -> Revision {
        self.state.revision()
    }

    pub fn usage(&self) -> &Usage {
        self.state.usage()
    }

    pub fn entry(&self, key: &Key) -> Option<Arc<Entry>> {
        visits::count();
        self.state.get(key).cloned()
    }

    /// Entries of `range` in key order.
    pub fn list<'a>(&'a self, range: &KeyRange) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let bounds = (
            Bound::Included(range.start.clone()),
            Bound::Excluded(range.end.clone()),
        );
        // A range whose start is after its end is empty, and must not panic.
        let is_empty = range.start >= range.end;
        // Read either the one kind that contains the range, or else all kinds. The two cases are
        // chained only so that they have one iterator type.
        let (one_kind, all_kinds) = match single_kind(range) {
            Some(prefix) => (self.state.kind(prefix), None),
            None => (None, Some(self.state.kinds().map(|(_, objects)| objects))),
        };
        let kinds = one_kind.into_iter().chain(all_kinds.into_iter().flatten());
        kinds
            .filter(move |_| !is_empty)
            .flat_map(move |objects| {
                objects
                    .range::<_, Key>(bounds.clone())
                    .map(|(_, entry)| entry)
            })
            .inspect(|_| visits::count())
    }

    /// How many objects there are of each resource. Resources are named like `pods` or
    /// `deployments.apps`.
    pub fn counts(&self) -> Vec<(String, usize)> {
        // A prefix has the form `/registry/GROUP/RESOURCE/`.
        let named = |prefix: &str| {
            let mut parts = prefix.trim_matches('/').split('/').skip(1);
            let (group, resource) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
            match group {
                "core" => resource.to_owned(),
                group => format!("{resource}.{group}"),
            }
        };
        self.state
            .kinds()
            .filter(|(_, objects)| !objects.is_empty())
            .map(|(prefix, objects)| (named(prefix), objects.len()))
            .collect()
    }

    /// How many entries `range` has. O(1) for a whole kind.
    pub fn count(&self, range: &KeyRange) -> usize {
        match single_kind(range) {
            Some(prefix) if *range == KeyRange::prefix(prefix) => {
                self.state.kind(prefix).map_or(0, |objects| objects.len())
            }
            _ => self.list(range).count(),
        }
    }

    /// Returns one typed object. An object that exists but cannot be decoded is an error, never `None`.
    pub fn get<K: Kind>(&self, name: &ObjectName) -> Result<Option<Arc<K>>, Undecodable> {
        visits::count();
        self.state
            .get(&K::resource_type().key(&name.namespace, &name.name))
            .map(Entry::decode)
            .transpose()
    }

    /// All objects of a kind, or those of one namespace, in key order.
    pub fn all<K: Kind>(
        &self,
        namespace: Option<&str>,
    ) -> impl Iterator<Item = Result<Arc<K>, Undecodable>> + use<'_, K> {
        self.list(&K::resource_type().prefix(namespace))
            .map(Entry::decode)
    }

    /// Dependents of an owner, of every kind.
    pub fn owned_by(&self, owner: &str) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        self.state
            .owned_by(&Uid::from(owner))
            .inspect(|_| visits::count())
            .filter_map(|key| self.state.get(key))
    }

    /// The object that has this uid, of whatever kind.
    pub fn by_uid(&self, uid: &str) -> Option<Arc<Entry>> {
        visits::count();
        self.state.get(self.state.key_of(&Uid::from(uid))?).cloned()
    }

    /// As [`Self::on_node`], but it looks up only the keys in `range`.
    pub fn on_node_in<'a>(
        &'a self,
        node: &str,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = &'a Arc<Entry>> + use<'a> {
        let keys = self.state.on_node(node).filter(|key| range.contains(key));
        keys.inspect(|_| visits::count())
            .filter_map(|key| self.state.get(key))
    }

    /// The objects whose `spec.nodeName` is `node`.
    pub fn on_node(&self, node: &str) -> impl Iterator<Item = &Arc<Entry>> + use<'_> {
        self.state
            .on_node(node)
            .inspect(|_| visits::count())
            .filter_map(|key| self.state.get(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::state::NotDone;
    use crate::objects::txn::{Change, Committed, Conflict, Expect};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const KINDS: [&str; 3] = [
        "/registry/apps/deployments/",
        "/registry/core/pods/",
        "/registry/core/nodes/",
    ];

    /// A simple model of the state: a map, which is scanned in place of indexes.
    type Model = BTreeMap<Key, (Revision, Encoded)>;

    /// The revision that is reported for a key that does not exist.
    const ABSENT: Revision = Revision(0);

    fn random_key(random: &mut StdRng) -> Key {
        let kind = KINDS[random.random_range(0..3)];
        let namespace = if kind.ends_with("nodes/") {
            ""
        } else {
            ["a/", "b/", "ab/"][random.random_range(0..3)]
        };
        Key::from(format!("{kind}{namespace}n{}", random.random_range(0..6)))
    }

    fn random_object(random: &mut StdRng) -> Encoded {
        let (uid, owner, node) = (
            random.random_range(0..50),
            random.random_range(0..5),
            random.random_range(0..4),
        );
        let owners: Vec<String> = (0..random.random_range(0..3))
            .map(|n| {
                format!(
                    r#"{{"apiVersion":"v1","kind":"X","name":"x","uid":"o{}"}}"#,
                    owner + n
                )
            })
            .collect();
        Encoded::new(format!(r#"{{"metadata":{{"uid":"u{uid}","ownerReferences":[{}]}},"spec":{{"nodeName":"n{node}"}}}}"#, owners.join(","))).unwrap()
    }

    fn stored_revision(model: &Model, key: &Key) -> Revision {
        model.get(key).map_or(ABSENT, |(revision, _)| *revision)
    }

    fn random_txn(model: &Model, random: &mut StdRng) -> Txn {
        let mut txn = Txn::new();
        for _ in 0..random.random_range(1..4) {
            let key = random_key(random);
            let stored = stored_revision(model, &key);
            // The first two arms cause conflicts often, and the last two never do.
            let expect = match random.random_range(0..10) {
                0 => Expect::Absent,
                1 => Expect::At(Revision(random.random_range(0..100))),
                2..6 if stored != ABSENT => Expect::At(stored),
                _ => Expect::Any,
            };
            txn = txn.with(match random.random_range(0..4) {
                0 => Change::Delete { key, expect },
                1 => Change::Check { key, expect },
                _ => Change::Put {
                    key,
                    expect,
                    object: random_object(random),
                },
            });
        }
        txn
    }

    /// Applies `txn` to the model, whose newest revision is `newest`.
    fn apply_to_model(
        model: &mut Model,
        newest: &mut Revision,
        txn: &Txn,
    ) -> Result<Committed, Conflict> {
        // The first unmet expectation refuses the whole transaction.
        for change in &txn.changes {
            let stored = stored_revision(model, change.key());
            let is_met = match change.expect() {
                Expect::Any => true,
                Expect::Absent => stored == ABSENT,
                Expect::At(revision) => stored != ABSENT && stored == revision,
            };
            if !is_met {
                return Err(Conflict {
                    key: change.key().clone(),
                    revision: stored,
                });
            }
        }
        // Only a put, or the deletion of an existing key, takes a new revision.
        let mut revisions = Vec::new();
        for change in &txn.changes {
            let revision = match change {
                Change::Check { key, .. } => stored_revision(model, key),
                Change::Delete { key, .. } if !model.contains_key(key) => ABSENT,
                Change::Delete { key, .. } => {
                    newest.0 += 1;
                    model.remove(key);
                    *newest
                }
                Change::Put { key, object, .. } => {
                    newest.0 += 1;
                    model.insert(key.clone(), (*newest, object.clone()));
                    *newest
                }
                Change::Splice { .. } => unreachable!("`random_txn` makes none"),
            };
            revisions.push(revision);
        }
        Ok(Committed {
            revision: *newest,
            revisions,
        })
    }

    #[test]
    fn the_state_and_its_indexes_match_a_simple_model() {
        for seed in 0..20 {
            let random = &mut StdRng::seed_from_u64(seed);
            let mut state = State::default();
            let mut model = Model::new();
            let mut newest = Revision(0);
            for _ in 0..300 {
                let txn = random_txn(&model, random);
                let expected = apply_to_model(&mut model, &mut newest, &txn);
                // The same updates, encoded as deltas, have the same effect.
                let mut with_deltas = state.clone();
                let spliced = state.splice(txn.clone());
                let found = state.apply(&txn, &mut Vec::new());
                assert_eq!(with_deltas.apply(&spliced, &mut Vec::new()), found);
                assert_eq!(with_deltas.digest(), state.digest(), "seed {seed}");
                assert_eq!(found, expected.map_err(NotDone::Conflict), "seed {seed}");
            }
            assert_queries_match(&Snapshot::new(Arc::new(state)), &model, random);
        }
    }

    /// Asserts that the indexes by owner and by node, the ranges and single keys match the model.
    fn assert_queries_match(snapshot: &Snapshot, model: &Model, random: &mut StdRng) {
        let keys = |entries: Vec<&Arc<Entry>>| {
            entries
                .into_iter()
                .map(|entry| entry.key.clone())
                .collect::<Vec<_>>()
        };
        let wanted = |holds: &dyn Fn(&Key, &Encoded) -> bool| {
            model
                .iter()
                .filter(|(key, (_, object))| holds(key, object))
                .map(|(key, _)| key.clone())
                .collect::<Vec<_>>()
        };
        for n in 0..7 {
            let (owner, node) = (format!("o{n}"), format!("n{n}"));
            assert_eq!(
                keys(snapshot.owned_by(&owner).collect()),
                wanted(&|_, object| object.meta.owners.iter().any(|of| *of.uid == *owner))
            );
            assert_eq!(
                keys(snapshot.on_node(&node).collect()),
                wanted(&|_, object| object.meta.node.as_deref() == Some(&node))
            );
        }
        let mut ranges: Vec<KeyRange> = KINDS.iter().map(|kind| KeyRange::prefix(kind)).collect();
        ranges.extend([
            KeyRange::all(),
            KeyRange::prefix("/registry/core/"),
            KeyRange::prefix("/registry/core/pods/a/"),
        ]);
        for _ in 0..20 {
            ranges.push(KeyRange {
                start: random_key(random),
                end: random_key(random),
            });
            ranges.push(KeyRange::prefix(KINDS[1]).from_start(random_key(random)));
        }
        for range in ranges {
            let inside = wanted(&|key, _| range.contains(key));
            assert_eq!(keys(snapshot.list(&range).collect()), inside, "{range:?}");
            assert_eq!(snapshot.count(&range), inside.len());
        }
        for (key, (revision, object)) in model {
            let entry = snapshot.entry(key).unwrap();
            assert_eq!(
                (entry.revision, &entry.json),
                (*revision, &object.at(*revision))
            );
        }
        assert_eq!(snapshot.state().entries_after(None).count(), model.len());
    }
}
