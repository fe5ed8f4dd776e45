//! Crash recovery: replays log entries over a state whose objects were only partly written, as in ARIES.
//!
//! Objects are written to disk later than the log, in batches called *checkpoints*. A crash can
//! interrupt a checkpoint, so some objects may already have the changes that are replayed. The
//! replay therefore does not check expected revisions. It gives each change its original revision,
//! and applies the change only if the object's revision is lower:
//!
//! ```text
//! on disk:  a at revision 10, b at revision 12
//! redo:     put a at 11 (applied), put b at 12 (b already has it)
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use caravel_api::{Encoded, Key};

use super::{NotDone, State};
use crate::objects::entry::Entry;
use crate::objects::txn::{Change, Txn};

/// A part of a log entry that had no effect, and so took no revision: a refused *proposal* (one of
/// the entry's transactions), or the deletion of an absent key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Skipped {
    /// The index of the log entry.
    pub index: u64,
    /// The position of the proposal in the entry.
    pub proposal: u32,
    /// The position of the change in the proposal, or `None` if the whole proposal was refused.
    pub change: Option<u32>,
}

impl State {
    /// Replays `txn`, and adds the keys of changed objects to `touched`. `is_skipped` returns
    /// whether the change at a position originally had no effect.
    ///
    /// # Errors
    /// A *splice* (an update that is encoded as a delta) does not fit the stored object.
    pub(crate) fn redo(
        &mut self,
        txn: &Txn,
        is_skipped: impl Fn(u32) -> bool,
        touched: &mut BTreeSet<Key>,
    ) -> Result<(), NotDone> {
        // Compute all objects before changing any. A splice refers to the state before the
        // transaction, as it did when `State::apply` first ran it.
        let objects = txn.changes.iter().map(|change| self.written_object(change));
        let objects = objects.collect::<Result<Vec<_>, _>>()?;
        let changes_with_objects = txn.changes.iter().zip(objects);
        for (position, (change, written)) in (0..).zip(changes_with_objects) {
            if matches!(change, Change::Check { .. }) || is_skipped(position) {
                continue;
            }
            self.revision.0 += 1;
            let key = change.key();
            let stored = self.get(key);
            let already_has_change = stored.is_some_and(|entry| entry.revision >= self.revision);
            if already_has_change {
                continue;
            }
            let changed = match written {
                Some(object) => {
                    let entry = Entry::new(key.clone(), self.revision, &object);
                    self.insert(Arc::new(entry));
                    true
                }
                // Either a deletion, or a splice whose object is absent because a later entry deletes it.
                None => self.remove(key).is_some(),
            };
            if changed {
                touched.insert(key.clone());
            }
        }
        Ok(())
    }

    /// Returns the object that `change` writes. `None` if it writes none, or if a splice's base version is no longer
    /// there.
    fn written_object(&self, change: &Change) -> Result<Option<Encoded>, NotDone> {
        let (key, base_revision, splice) = match change {
            Change::Put { object, .. } => return Ok(Some(object.clone())),
            Change::Delete { .. } | Change::Check { .. } => return Ok(None),
            Change::Splice { key, at, splice } => (key, *at, splice),
        };
        match self.get(key) {
            // The object is the splice's base version.
            Some(old) if old.revision == base_revision => self
                .apply_splice(old, splice)
                .map(Some)
                .ok_or_else(|| NotDone::Differs(key.clone())),
            // The object is older than this transaction, so it should have been the splice's base
            // version. The data is inconsistent.
            Some(old) if old.revision <= self.revision => Err(NotDone::Differs(key.clone())),
            // The interrupted checkpoint has written a newer version, or deleted the object.
            Some(_) | None => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use caravel_api::Revision;

    use super::*;
    use crate::objects::txn::Expect;

    fn key(name: &str) -> Key {
        Key::from(format!("/registry/core/configmaps/a/{name}"))
    }

    fn object(text: &str) -> Encoded {
        let filler = "x".repeat(200);
        Encoded::new(format!(
            r#"{{"metadata":{{"name":"a","resourceVersion":""}},"data":{{"a":"{text}","b":"{filler}"}}}}"#
        ))
        .unwrap()
    }

    fn put(name: &str, text: &str) -> Txn {
        Txn::new().with(Change::Put {
            key: key(name),
            expect: Expect::Any,
            object: object(text),
        })
    }

    fn delete(name: &str) -> Txn {
        Txn::new().with(Change::Delete {
            key: key(name),
            expect: Expect::Any,
        })
    }

    /// Returns a splice that changes the data of `name` in `state` to `text`.
    fn splice(state: &State, name: &str, text: &str) -> Txn {
        let at = state.get(&key(name)).unwrap().revision;
        let txn = state.splice(Txn::update(key(name), at, object(text)));
        assert!(matches!(txn.changes[0], Change::Splice { .. }));
        txn
    }

    /// Applies `txn`, and appends it to `log` with whether it had an effect.
    fn step(state: &mut State, log: &mut Vec<(Txn, bool)>, txn: Txn) {
        let before = state.revision();
        let result = state.apply(&txn, &mut Vec::new());
        log.push((txn, result.is_ok() && state.revision() > before));
    }

    #[test]
    fn every_mix_of_old_and_new_objects_gives_the_same_state() {
        let names = ["a", "b", "c", "d", "e"];
        let mut state = State::default();
        for name in ["a", "b", "c"] {
            state.apply(&put(name, "0"), &mut Vec::new()).unwrap();
        }
        let checkpointed = state.clone();
        let mut log = Vec::new();
        // `a` is updated twice, `b` is deleted and recreated, and `c` is updated and deleted. `d`
        // is created, and `e` is created and deleted. Two steps have no effect: deleting the absent
        // `d`, and creating the existing `b`.
        let txn = splice(&state, "a", "1");
        step(&mut state, &mut log, txn);
        let txn = splice(&state, "a", "2");
        step(&mut state, &mut log, txn);
        step(&mut state, &mut log, delete("d"));
        step(&mut state, &mut log, delete("b"));
        step(&mut state, &mut log, put("b", "3"));
        let txn = splice(&state, "c", "4");
        step(&mut state, &mut log, txn);
        step(&mut state, &mut log, delete("c"));
        step(
            &mut state,
            &mut log,
            Txn::create(key("b"), object("refused")),
        );
        step(
            &mut state,
            &mut log,
            put("d", "5").with_all(put("e", "6").changes),
        );
        step(&mut state, &mut log, delete("e"));
        for (position, (_, had_effect)) in log.iter().enumerate() {
            let (absent_deletion, refused_creation) = (2, 7);
            let expected = position != absent_deletion && position != refused_creation;
            assert_eq!(*had_effect, expected, "step {position}");
        }
        assert_eq!(log.len(), 10);

        // Each bit of `mixture` says whether one object on disk is in its old or its new version.
        let all_new: u32 = (1 << names.len()) - 1;
        for mixture in 0..=all_new {
            let mut recovered = State::default();
            for (bit, name) in names.iter().enumerate() {
                let is_new = mixture & (1 << bit) != 0;
                let from = if is_new { &state } else { &checkpointed };
                if let Some(entry) = from.get(&key(name)) {
                    recovered.load(entry.clone());
                }
            }
            recovered.set_revision(checkpointed.revision());
            let mut touched = BTreeSet::new();
            for (txn, had_effect) in &log {
                recovered.redo(txn, |_| !had_effect, &mut touched).unwrap();
            }
            assert_eq!(recovered.digest(), state.digest(), "mixture {mixture:05b}");
            assert_eq!(recovered.count(), state.count(), "mixture {mixture:05b}");
            // In any other mixture, the replay must have changed at least one object.
            assert!(mixture == all_new || !touched.is_empty());
        }
    }

    #[test]
    fn a_splice_on_the_wrong_version_is_an_error() {
        let mut state = State::default();
        state.apply(&put("a", "0"), &mut Vec::new()).unwrap();
        let mut later = state.clone();
        later.apply(&put("a", "1"), &mut Vec::new()).unwrap();
        // The splice's base is `a` at revision 2. `state` is at revision 2, but its `a` is at 1.
        let txn = splice(&later, "a", "2");
        state.set_revision(Revision(2));
        let skip_nothing = |_| false;
        let redone = state.redo(&txn, skip_nothing, &mut BTreeSet::new());
        assert_eq!(redone, Err(NotDone::Differs(key("a"))));
    }
}
