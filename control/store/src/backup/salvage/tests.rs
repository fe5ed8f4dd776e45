//! Tests the salvage of a damaged replica. Each test writes a known history of log entries, damages
//! the *journal* (the file that holds them), and compares what is salvaged with that history.
//!
//! Besides the journal, a replica has a *guard* file that records where the log ends, and its
//! objects. The objects on disk are complete up to the entry `last_applied`. A *checkpoint* then
//! updates them one by one to the entry `checkpoint_end`, so a crash can leave a mix of both.

use std::fs;
use std::path::Path;

use caravel_api::{Encoded, Revision};
use openraft::impls::leader_id_adv::LeaderId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::backup::{Source, restore};
use crate::objects::txn::{Expect, Txn};
use crate::raft::{Batch, LogId, Proposal};
use crate::store::Store;

const ENTRIES: usize = 30;
/// The number of distinct objects that a history writes.
const OBJECTS: usize = 8;
/// The size of the header that each record has in the journal.
const RECORD_HEADER_BYTES: usize = 20;

/// A log, and the state after each of its entries.
struct History {
    log: Vec<LogEntry>,
    states: Vec<State>,
}

fn key_of(number: usize) -> Key {
    Key::from(format!("/registry/core/configmaps/a/c{number}"))
}

fn entry(term: u64, index: usize, txn: Option<Txn>) -> LogEntry {
    let batch = |txn| Batch(Arc::new(vec![Proposal { epoch: None, txn }]));
    LogEntry {
        log_id: LogId {
            leader_id: LeaderId { term, node_id: 1 },
            index: index as u64,
        },
        payload: txn.map_or(EntryPayload::Blank, |txn| {
            EntryPayload::Normal(Command::Batch(batch(txn)))
        }),
    }
}

impl History {
    /// Each entry puts, splices (updates by a delta) or deletes one object. The first object is
    /// never deleted.
    fn new(random: &mut StdRng) -> Self {
        let mut state = State::default();
        // Splices need this version (level) of the log's formats.
        state.raise_level(level::Level::SPLICES);
        let (mut log, mut states) = (Vec::new(), Vec::new());
        for index in 0..ENTRIES {
            // The random number is at least 1, so `min` yields object 0 only for entry 0.
            let key = key_of(index.min(random.random_range(1..OBJECTS)));
            let json = format!(r#"{{"metadata":{{}},"a":"{index:03}","b":"{:300}"}}"#, "");
            let object = Encoded::new(json).unwrap();
            let txn = match state.get(&key).map(|old| old.revision) {
                None => Txn::create(key, object),
                Some(_) if random.random_bool(0.3) => Txn::new().with(Change::Delete {
                    key,
                    expect: Expect::Any,
                }),
                Some(revision) => state.splice(Txn::update(key, revision, object)),
            };
            state.apply(&txn, &mut Vec::new()).unwrap();
            log.push(entry(1, index, Some(txn)));
            states.push(state.clone());
        }
        Self { log, states }
    }

    fn applied(&self, index: usize) -> Applied {
        let state = &self.states[index];
        Applied {
            log_id: Some(self.log[index].log_id),
            revision: state.revision(),
            level: state.level(),
            count: state.count() as u64,
            ..Applied::default()
        }
    }

    /// Writes a replica, and returns the offset at which each entry ends in the journal.
    ///
    /// The replica crashed during a checkpoint: the even-numbered objects are already as of the
    /// entry `checkpoint_end`, and the others are still as of the entry `last_applied`.
    fn write(
        &self,
        config: &StoreConfig,
        last_applied: usize,
        checkpoint_end: usize,
    ) -> Vec<usize> {
        let (mut backend, encryptor) = open(config).unwrap().writer.into_parts();
        let entry_ends = append(&mut *backend, &encryptor, &self.log);
        let objects = (0..OBJECTS).filter_map(|number| {
            let index = if number % 2 == 0 {
                checkpoint_end
            } else {
                last_applied
            };
            let entry = self.states[index].get(&key_of(number))?;
            let record = encryptor.encrypt("state", entry.key.as_bytes(), &record::object(entry));
            Some((entry.key.clone(), Some(record)))
        });
        let record = encryptor.encrypt(
            "applied",
            b"",
            &record::applied(&self.applied(last_applied)),
        );
        backend
            .write_objects(0, objects.collect(), Some(&record))
            .unwrap();
        // The redo record tells recovery that some objects may be as new as `checkpoint_end`.
        let redo = record::redo(&Redo {
            generation: 0,
            until: self.applied(checkpoint_end),
            skipped: Vec::new(),
        });
        let redo = encryptor.encrypt("meta", names::REDO.as_bytes(), &redo);
        backend.put_meta(names::REDO, &redo).unwrap();
        backend.flush().unwrap();
        let mut guard = Guard::open(&config.dir.join(GUARD)).unwrap();
        guard.advance(ENTRIES as u64, None).unwrap();
        entry_ends
    }
}

/// Appends `log` to the journal, and returns the offset at which each entry ends.
fn append(backend: &mut dyn Backend, encryptor: &Encryptor, log: &[LogEntry]) -> Vec<usize> {
    let (mut records, mut entry_ends) = (Vec::new(), Vec::new());
    for entry in log {
        let index = entry.log_id.index;
        let record = encryptor.encrypt("log", &index.to_be_bytes(), &record::log_entry(entry));
        entry_ends.push(entry_ends.last().unwrap_or(&0) + RECORD_HEADER_BYTES + record.len());
        records.push((index, record));
    }
    backend.append(records).unwrap();
    backend.flush().unwrap();
    entry_ends
}

fn config(dir: &Path) -> StoreConfig {
    StoreConfig::single(dir.join("data"), dir.join("keys"))
}

/// The salvaged objects. A salvage returns them as a backup, in its field `survivor`.
fn salvaged_state(salvage: &Salvage) -> &State {
    match &salvage.survivor.backup.source {
        Source::Memory(image, _) => &image.0,
        _ => panic!("the salvaged state is not in memory"),
    }
}

/// Each seed writes a replica, and damages its log. For example, with `last_applied` 5,
/// `checkpoint_end` 12, and a flipped bit in entry 9:
///
/// ```text
/// entries 0..=8           kept
/// entry 9                 unreadable, so it is the first lost entry
/// entries 10..=29         readable but lost, so their keys are reported
/// even-numbered objects   may have changes of the lost entries 9..=12, and are then reported
/// ```
#[test]
fn the_readable_prefix_is_kept_and_the_rest_is_reported() {
    let mut objects_with_lost_changes = 0;
    for seed in 0..24 {
        let mut random = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let (config, history) = (config(dir.path()), History::new(&mut random));
        let last_applied = random.random_range(0..ENTRIES / 2);
        let is_interrupted = random.random_range(0..2_usize) == 1;
        let checkpoint_entries = random.random_range(1..ENTRIES / 2);
        let checkpoint_end = if is_interrupted {
            last_applied + checkpoint_entries
        } else {
            last_applied
        };
        let entry_ends = history.write(&config, last_applied, checkpoint_end);
        let journal = config.dir.join("sled/journal-0");
        let mut bytes = fs::read(&journal).unwrap();
        bytes.truncate(entry_ends[ENTRIES - 1]);
        let offset = random.random_range(0..bytes.len());
        let damaged_entry = entry_ends.partition_point(|end| *end <= offset);
        // The journal is removed, truncated, or has one bit flipped. `unreadable` is the range of
        // the entries that become unreadable.
        let unreadable = match seed % 4 {
            0 => {
                fs::remove_file(&journal).unwrap();
                0..ENTRIES
            }
            1 => {
                fs::write(&journal, &bytes[..offset]).unwrap();
                damaged_entry..ENTRIES
            }
            _ => {
                bytes[offset] ^= 1 << random.random_range(0..8);
                fs::write(&journal, bytes).unwrap();
                damaged_entry..damaged_entry + 1
            }
        };

        // A server must refuse the damaged replica, and name the remedy.
        let refusal = open(&config).err().unwrap().to_string();
        assert!(refusal.contains("caravel datastore salvage"), "{refusal}");
        let salvage = Salvage::read(&config).unwrap().unwrap();
        // The log is lost from the first entry that is neither applied nor readable.
        let first_lost = (last_applied + 1..ENTRIES).find(|index| unreadable.contains(index));
        let first_lost = first_lost.unwrap_or(ENTRIES);
        let readable_but_lost =
            Vec::from_iter((first_lost..ENTRIES).filter(|index| !unreadable.contains(index)));
        let before_loss = &history.states[first_lost - 1];
        let at_checkpoint_end = &history.states[checkpoint_end];
        // Each object must be as it was before the loss, unless the checkpoint has already updated
        // it with changes of lost entries.
        let checkpoint_has_lost_entries = first_lost <= checkpoint_end;
        let mut with_lost_changes = BTreeSet::new();
        for number in 0..OBJECTS {
            let key = key_of(number);
            let version = |state: &State| {
                state
                    .get(&key)
                    .map(|entry| (entry.revision, entry.json.clone()))
            };
            let found = version(salvaged_state(&salvage));
            let is_from_checkpoint = checkpoint_has_lost_entries
                && number % 2 == 0
                && found == version(at_checkpoint_end);
            assert!(
                found == version(before_loss) || is_from_checkpoint,
                "seed {seed}: {key}"
            );
            if found.is_some() && found != version(before_loss) {
                with_lost_changes.insert(key);
            }
        }
        objects_with_lost_changes += with_lost_changes.len();
        // The reported loss must match the history exactly.
        let keys = readable_but_lost
            .iter()
            .flat_map(|at| changed_keys(&history.log[*at]));
        let expected = Loss {
            revision: before_loss.revision().0,
            entries: (ENTRIES - first_lost) as u64,
            unreadable: (ENTRIES - first_lost - readable_but_lost.len()) as u64,
            is_exact: true,
            keys: keys.collect(),
            is_partial: checkpoint_has_lost_entries,
            ahead: with_lost_changes,
        };
        assert_eq!(salvage.loss, expected, "seed {seed}");
    }
    assert!(
        objects_with_lost_changes > 0,
        "no seed damaged an interrupted write"
    );
}

#[tokio::test]
async fn a_salvaged_store_starts_above_the_lost_revisions() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path());
    let (last_applied, checkpoint_end) = (5, 20);
    History::new(&mut StdRng::seed_from_u64(1)).write(&config, last_applied, checkpoint_end);
    // An interrupted write of objects is not damage, so there is nothing to salvage yet.
    assert!(Salvage::read(&config).unwrap().is_none());
    fs::remove_file(config.dir.join("sled/journal-0")).unwrap();
    fs::write(config.dir.join(GUARD), "").unwrap();
    let salvage = Salvage::read(&config).unwrap().unwrap();
    // Without the guard file, only the entries 6 to 20 are known to be lost.
    assert_eq!((salvage.loss.entries, salvage.loss.is_exact), (15, false));
    let new = StoreConfig {
        dir: dir.path().join("new"),
        ..config
    };
    restore(&new, salvage.survivor.backup, &[], &mut |_| ()).unwrap();
    let store = Store::open(new).await.unwrap();
    assert!(store.snapshot().entry(&key_of(0)).is_some());
    assert!(store.snapshot().revision() > Revision(ENTRIES as u64));
    store.shutdown().await;
}

#[test]
fn entries_that_a_leader_has_truncated_are_not_salvaged() {
    let dir = tempfile::tempdir().unwrap();
    let (config, history) = (
        config(dir.path()),
        History::new(&mut StdRng::seed_from_u64(2)),
    );
    let (last_applied, checkpoint_end) = (5, 5);
    history.write(&config, last_applied, checkpoint_end);
    let (mut backend, encryptor) = open(&config).unwrap().writer.into_parts();
    let mut guard = Guard::open(&config.dir.join(GUARD)).unwrap();
    // A new leader replaces the entries from index 10 on with one of its own, so the log has 11.
    guard.lower(11).unwrap();
    backend.truncate(10).unwrap();
    append(&mut *backend, &encryptor, &[entry(2, 10, None)]);
    drop(backend);
    let journal = config.dir.join("sled/journal-0");
    let mut bytes = fs::read(&journal).unwrap();
    // Damage the first entry, which is already applied, so that the replica needs a salvage.
    bytes[RECORD_HEADER_BYTES + 10] ^= 1;
    fs::write(&journal, bytes).unwrap();
    let salvage = Salvage::read(&config).unwrap().unwrap();
    // The truncated entries are still in the journal. They must be neither replayed nor reported.
    // The new entry 10 is blank, so the state is that after entry 9.
    assert_eq!(
        salvaged_state(&salvage).digest(),
        history.states[9].digest()
    );
    assert_eq!(salvage.loss.entries, 0);
}

#[test]
fn wrong_encryption_keys_are_not_mistaken_for_a_damaged_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    let (last_applied, checkpoint_end) = (5, 5);
    History::new(&mut StdRng::seed_from_u64(3)).write(&config, last_applied, checkpoint_end);
    config.keys_dir = dir.path().join("other");
    KeyRing::open(&config.keys_dir, true).unwrap();
    assert!(Salvage::read(&config).is_err());
}
