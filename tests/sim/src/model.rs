//! The model: a simple reference implementation of the store, against which the simulation checks
//! the Raft replicas and the responses that clients receive.
//!
//! The simulation reports each log entry that a replica has stored or applied, and the model
//! applies the same entries. The model does not implement elections or replication. Each `Err`
//! describes a violated invariant. Every write has a unique value, so a value identifies its write.
//!
//! - An *epoch* is one leader's term. A controller's write names the epoch in which it was planned,
//!   and must have no effect in any other epoch.
//! - The *level* is the version of the log entry formats that may be used. A `Raise` entry
//!   increases it.
//! - A *splice* is an update that is logged as a delta: it keeps the head and the tail of the old
//!   JSON, and replaces the middle.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};

use caravel_api::{Encoded, Key, KeyRange, Revision};
use caravel_store::simulation::Payload;
use caravel_store::{Batch, Change, Command, Expect, Level, LogId, Splice, wire};

/// A Raft term and the ID of its leader.
pub type EpochId = (u64, u64);
/// The epoch and the index of a log entry.
type EntryId = (EpochId, u64);

fn entry_id(id: &LogId) -> EntryId {
    ((id.leader_id.term, id.leader_id.node_id), id.index)
}

/// One change, as watchers see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub key: Key,
    pub deleted: bool,
    /// The value that was written or, for a deletion, the value that was deleted.
    pub value: String,
}

/// The state after one log entry was applied.
struct Applied {
    id: EntryId,
    revision: u64,
    digest: u64,
}

struct StoredObject {
    revision: u64,
    value: String,
    /// This object's part of [`Model::digest`].
    hash: u64,
    json: Vec<u8>,
}

#[derive(Default)]
pub struct Model {
    /// The applied entries, by log index.
    applied: Vec<Applied>,
    objects: BTreeMap<Key, StoredObject>,
    level: Level,
    /// The sum of all objects' hashes.
    digest: u64,
    /// All changes. The change of revision `n` is at index `n - 1`.
    events: Vec<Event>,
    /// Each key's values, with their revisions. `None` is a deletion.
    history: BTreeMap<Key, Vec<(u64, Option<String>)>>,
    /// Every value that was ever written.
    values: BTreeSet<String>,
    /// For each log entry that any replica has had: the hash of its payload, and the preceding
    /// entry.
    entries: BTreeMap<EntryId, (u64, Option<EntryId>)>,
    /// For each epoch, the boot ID that its leader had when it was elected. A node's boot ID
    /// increases each time that the node restarts.
    leaders: BTreeMap<EpochId, u64>,
    /// The acknowledged writes that the model has not applied yet, by revision.
    unapplied_acks: BTreeMap<u64, (Key, String)>,
    /// The values whose writes were refused. They must never appear in the store.
    refused: BTreeSet<String>,
    /// The newest revision that any client has seen in a response.
    pub newest_reported: u64,
    /// The number of applied membership changes.
    pub membership_changes: u64,
    /// The number of writes that were skipped because they were planned in another epoch.
    pub writes_of_other_epoch: u64,
    /// The number of times that the level was raised.
    pub level_raises: u64,
    /// The number of applied splices.
    pub spliced_updates: u64,
}

/// Hashes a sequence of byte strings.
pub fn digest(parts: &[&[u8]]) -> u64 {
    let mut hash = DefaultHasher::new();
    for part in parts {
        hash.write_usize(part.len());
        hash.write(part);
    }
    hash.finish()
}

/// Hashes one object. The digest of a store's state is the sum of these hashes.
pub fn object_digest(key: &Key, revision: u64, json: &[u8]) -> u64 {
    digest(&[key.as_bytes(), &revision.to_be_bytes(), json])
}

fn payload_digest(payload: &Payload) -> u64 {
    match payload {
        Payload::Blank => 1,
        Payload::Normal(Command::Batch(batch)) => digest(&[b"batch", &wire::encode(batch)]),
        Payload::Normal(raise @ Command::Raise(_)) => {
            digest(&[b"raise", format!("{raise:?}").as_bytes()])
        }
        Payload::Membership(membership) => {
            digest(&[b"members", format!("{membership:?}").as_bytes()])
        }
    }
}

/// Reads two fields of a test object: its value, and the epoch in which a controller planned the
/// write.
pub fn value_and_epoch(json: &[u8]) -> (String, Option<EpochId>) {
    let object: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
    let epoch = object["epoch"].as_str().and_then(|epoch| {
        let (term, node) = epoch.split_once('/')?;
        Some((term.parse().ok()?, node.parse().ok()?))
    });
    (
        object["value"].as_str().unwrap_or_default().to_owned(),
        epoch,
    )
}

impl Model {
    /// Records that replica `node` has entry `id` after `previous`. Checks Raft's log matching
    /// property: all replicas agree on the entry's payload and predecessor.
    pub fn check_logged(
        &mut self,
        node: u64,
        previous: Option<&LogId>,
        id: &LogId,
        payload: &Payload,
    ) -> Result<(), String> {
        let (payload_hash, previous) = (payload_digest(payload), previous.map(entry_id));
        match self.entries.get_mut(&entry_id(id)) {
            None => {
                self.entries.insert(entry_id(id), (payload_hash, previous));
                Ok(())
            }
            Some((known, _)) if *known != payload_hash => Err(format!(
                "log matching: node {node} has a different entry than another node at {id}"
            )),
            // The predecessor is unknown for the first entry that a replica reports, so
            // predecessors are compared only if both are known.
            Some((_, known_previous)) => {
                if known_previous.is_some() && previous.is_some() && *known_previous != previous {
                    return Err(format!(
                        "log matching: before {id} node {node} has {previous:?}, another has {known_previous:?}"
                    ));
                }
                *known_previous = known_previous.or(previous);
                Ok(())
            }
        }
    }

    /// Records the leader of `epoch`, and returns whether the epoch is new. A node that has
    /// restarted, and so has another `boot_id`, must not lead the same epoch again.
    pub fn record_leader(&mut self, epoch: EpochId, boot_id: u64) -> Result<bool, String> {
        match self.leaders.insert(epoch, boot_id) {
            None => Ok(true),
            Some(known) if known == boot_id => Ok(false),
            Some(known) => Err(format!(
                "election safety: node {} leads in term {} in its boot {boot_id}, and did in its boot {known}",
                epoch.1, epoch.0
            )),
        }
    }

    pub fn elections(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// The index of the first log entry that no replica is known to have applied.
    pub fn next_index(&self) -> u64 {
        self.applied.len() as u64
    }

    pub fn revision(&self) -> u64 {
        self.events.len() as u64
    }

    /// Applies the next log entry. Call it as soon as any replica has applied that entry.
    pub fn apply(&mut self, id: &LogId, payload: &Payload) -> Result<(), String> {
        if id.index != self.next_index() {
            return Err(format!(
                "entry {id} was applied before {}",
                self.next_index()
            ));
        }
        let (entry_epoch, _) = entry_id(id);
        match payload {
            Payload::Blank => {}
            Payload::Membership(_) => self.membership_changes += 1,
            Payload::Normal(Command::Raise(raise)) => {
                // A raise has no effect in another epoch, and never lowers the level.
                if (raise.epoch.term, raise.epoch.node) == entry_epoch && raise.to > self.level {
                    self.level = raise.to;
                    self.level_raises += 1;
                }
            }
            Payload::Normal(Command::Batch(Batch(proposals))) => {
                for proposal in proposals.iter() {
                    let planned = proposal.epoch.map(|epoch| (epoch.term, epoch.node));
                    if planned.is_some_and(|planned| planned != entry_epoch) {
                        self.writes_of_other_epoch += 1;
                        continue;
                    }
                    if self.preconditions_hold(&proposal.txn.changes) {
                        for change in &proposal.txn.changes {
                            self.apply_change(id, entry_epoch, change)?;
                        }
                    }
                }
            }
        }
        self.applied.push(Applied {
            id: entry_id(id),
            revision: self.revision(),
            digest: self.digest,
        });
        Ok(())
    }

    fn preconditions_hold(&self, changes: &[Change]) -> bool {
        changes.iter().all(|change| {
            let stored = self.objects.get(change.key()).map(|stored| stored.revision);
            match change.expect() {
                Expect::Any => true,
                Expect::Absent => stored.is_none(),
                Expect::At(revision) => stored == Some(revision.0),
            }
        })
    }

    /// Returns the object that results from applying `splice` to the object at `key`.
    fn apply_splice(&mut self, id: &LogId, key: &Key, splice: &Splice) -> Result<Encoded, String> {
        self.spliced_updates += 1;
        if self.level < Level::SPLICES {
            return Err(format!("a splice at {id}, and the level is {}", self.level));
        }
        let old = self.objects.get(key).map_or(&[][..], |stored| &stored.json);
        let (head, tail) = (splice.prefix_len as usize, splice.suffix_len as usize);
        if head + tail > old.len() {
            return Err(format!("the splice of {key} at {id} fits no object"));
        }
        let json = [&old[..head], &splice.middle, &old[old.len() - tail..]].concat();
        Encoded::new(json).map_err(|error| format!("the splice of {key} at {id}: {error}"))
    }

    /// Applies one change as the next revision. Fails if the change writes a value that must not be
    /// written, or if another write was acknowledged with that revision.
    fn apply_change(
        &mut self,
        id: &LogId,
        entry_epoch: EpochId,
        change: &Change,
    ) -> Result<(), String> {
        let (key, written) = match change {
            Change::Check { .. } => return Ok(()),
            Change::Put { key, object, .. } => (key, Some(object.clone())),
            Change::Delete { key, .. } => (key, None),
            Change::Splice { key, splice, .. } => (key, Some(self.apply_splice(id, key, splice)?)),
        };
        let revision = self.revision() + 1;
        let before = self.objects.remove(key);
        if let Some(stored) = &before {
            self.digest = self.digest.wrapping_sub(stored.hash);
        }
        let value = match (&written, before) {
            // The deletion of a missing key uses no revision.
            (None, None) => return Ok(()),
            // A deletion's event has the deleted value.
            (None, Some(stored)) => stored.value,
            (Some(object), _) => self.store_object(id, entry_epoch, key, object, revision)?,
        };
        let deleted = written.is_none();
        self.history
            .entry(key.clone())
            .or_default()
            .push((revision, (!deleted).then(|| value.clone())));
        // A client may already have got this revision in a response. It must then be the same
        // write.
        if let Some((promised_key, promised_value)) = self.unapplied_acks.remove(&revision)
            && (promised_key != *key || promised_value != value)
        {
            return Err(lost_write(revision, &promised_key, &promised_value));
        }
        self.events.push(Event {
            key: key.clone(),
            deleted,
            value,
        });
        Ok(())
    }

    /// Stores `object` at `revision`, and returns its value. Fails if that value must not be
    /// written.
    fn store_object(
        &mut self,
        id: &LogId,
        entry_epoch: EpochId,
        key: &Key,
        object: &Encoded,
        revision: u64,
    ) -> Result<String, String> {
        // This is the object's JSON with its `resourceVersion`.
        let json = object.at(Revision(revision));
        let (value, planned) = value_and_epoch(&json);
        if planned.is_some_and(|planned| planned != entry_epoch) {
            return Err(format!(
                "a controller's write planned under {planned:?} was accepted under {entry_epoch:?}: {value} at {id}"
            ));
        }
        if self.refused.contains(&value) {
            return Err(format!(
                "{value} was written at {id}, although its write was refused"
            ));
        }
        let is_new = self.values.insert(value.clone());
        if !is_new {
            return Err(format!("{value} was written a second time, at {id}"));
        }
        let hash = object_digest(key, revision, &json);
        self.digest = self.digest.wrapping_add(hash);
        let stored = StoredObject {
            revision,
            value: value.clone(),
            hash,
            json: json.to_vec(),
        };
        self.objects.insert(key.clone(), stored);
        Ok(value)
    }

    /// The level after all entries that the model has applied.
    pub fn level(&self) -> Level {
        self.level
    }

    /// Checks the revision and the digest of a replica that has applied all entries up to `id`.
    pub fn check_state(
        &self,
        node: u64,
        id: &LogId,
        revision: u64,
        digest: u64,
    ) -> Result<(), String> {
        let Some(known) = self.applied.get(id.index as usize) else {
            return Err(format!(
                "node {node} has applied {id}, which the model has not seen"
            ));
        };
        if known.id != entry_id(id) {
            return Err(format!(
                "state machine safety: node {node} has applied {id} where another has applied {:?}",
                known.id
            ));
        }
        if (known.revision, known.digest) != (revision, digest) {
            return Err(format!(
                "node {node} is at revision {revision} after {id}, with state {digest:016x}; it should be at {} with {:016x}",
                known.revision, known.digest
            ));
        }
        Ok(())
    }

    /// Records that a write was acknowledged with `revision`. If the model has not reached that
    /// revision yet, the write is checked once the model reaches it.
    pub fn record_acknowledged(
        &mut self,
        revision: u64,
        key: &Key,
        value: &str,
    ) -> Result<(), String> {
        self.newest_reported = self.newest_reported.max(revision);
        match self.events.get(revision as usize - 1) {
            Some(event) if event.key == *key && event.value == value => Ok(()),
            Some(_) => Err(lost_write(revision, key, value)),
            None => match self
                .unapplied_acks
                .insert(revision, (key.clone(), value.to_owned()))
            {
                None => Ok(()),
                Some(_) => Err(format!(
                    "two writes were acknowledged as revision {revision}"
                )),
            },
        }
    }

    /// Records that the write of `value` was refused, so it must never take effect.
    pub fn record_refused(&mut self, value: &str) -> Result<(), String> {
        if self.values.contains(value) {
            return Err(format!(
                "{value} was written, although its write was refused"
            ));
        }
        self.refused.insert(value.to_owned());
        Ok(())
    }

    /// The value of `key` at a revision that the model has applied.
    pub fn value_at(&self, key: &Key, revision: u64) -> Option<&str> {
        let history = self.history.get(key)?;
        let until = history.partition_point(|(at, _)| *at <= revision);
        history[..until].last()?.1.as_deref()
    }

    /// Checks a consistent read that returned `value` at `revision`. `min_revision` is the newest
    /// revision that any client had seen when the read began.
    pub fn check_read(
        &mut self,
        node: u64,
        min_revision: u64,
        revision: u64,
        key: &Key,
        value: Option<&str>,
    ) -> Result<(), String> {
        if revision < min_revision {
            return Err(format!(
                "a consistent read on node {node} saw revision {revision}, and {min_revision} was known before it began"
            ));
        }
        self.newest_reported = self.newest_reported.max(revision);
        if revision > self.revision() || self.value_at(key, revision) != value {
            return Err(format!(
                "a read on node {node} saw {value:?} in {key} at revision {revision}, which has {:?}",
                self.value_at(key, revision)
            ));
        }
        Ok(())
    }

    /// Checks one step of a watch on `range`, which advanced from revision `after` to `revision`.
    /// The watch must not have skipped a change. `event` is the change that the watch delivered, or
    /// `None` for a progress notification.
    pub fn check_watch(
        &self,
        range: &KeyRange,
        after: u64,
        revision: u64,
        event: Option<&Event>,
    ) -> Result<(), String> {
        if revision < after || (event.is_some() && revision == after) {
            return Err(format!(
                "watch contract: an event of revision {revision} came after one of {after}"
            ));
        }
        if revision > self.revision() {
            return Err(format!(
                "watch contract: revision {revision} was seen before it was applied"
            ));
        }
        let change_at = |revision: u64| &self.events[revision as usize - 1];
        // The changes that were not delivered must be outside `range`. For a step from 4 to 7 with
        // an event, those are the revisions 5 and 6.
        let last_undelivered = if event.is_some() {
            revision - 1
        } else {
            revision
        };
        for at in after + 1..=last_undelivered {
            let past = change_at(at);
            if range.contains(&past.key) {
                return Err(format!(
                    "watch contract: after {after} came {revision}, and {past:?} of {at} never did"
                ));
            }
        }
        match event {
            Some(event) if change_at(revision) != event => Err(format!(
                "watch contract: {revision} is {:?} and was seen as {event:?}",
                change_at(revision)
            )),
            _ => Ok(()),
        }
    }

    /// Checks, at the end of a run, that every acknowledged write was applied.
    pub fn check_nothing_lost(&self) -> Result<(), String> {
        match self.unapplied_acks.first_key_value() {
            None => Ok(()),
            Some((revision, (key, value))) => Err(lost_write(*revision, key, value)),
        }
    }
}

fn lost_write(revision: u64, key: &Key, value: &str) -> String {
    format!("lost write: {value} in {key} was acknowledged as revision {revision}")
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod tests;
