//! Tests crashes during *write-behind*, which writes changed objects to disk some time after their
//! log entries. Wherever a process crashes, it must recover a state that it really had.
//!
//! States are compared by their *digest*, a hash that the store records after each log entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Encoded, Key};
use openraft::EntryPayload;
use openraft::storage::IOFlushed;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::Store;
use crate::disk::encryption::KeyRing;
use crate::disk::io::{COMMIT_INDEX_DELAY, Job, Wait};
use crate::disk::open::open_disk;
use crate::disk::record::Applied;
use crate::objects::state::State;
use crate::objects::txn::{Change, Expect, Txn};
use crate::raft::transport::NoPeers;
use crate::raft::{Batch, Command, LogEntry, LogId, Proposal, Vote};
use crate::replication::digests::Digests;
use crate::simulation::Disk;
use crate::store::config::{Limits, StoreConfig, WriteBehind};

/// The number of distinct objects.
const OBJECTS: u32 = 12;

/// Makes the write-behind start within milliseconds and write in many small steps, so that crashes
/// often interrupt it.
fn config(digests: &Digests) -> StoreConfig {
    let behind = WriteBehind {
        // Collect changes for `span`, and keep the objects on disk at least `lag` behind the log.
        span: Duration::from_millis(20),
        lag: Duration::from_millis(30),
        // Start early if `bytes` are pending. Write `step` bytes at a time, with pauses of `pace`.
        bytes: 2000,
        step: 100,
        pace: Duration::from_millis(1),
    };
    StoreConfig {
        limits: Limits {
            log_bytes: 4_000,
            trim_every: Duration::from_millis(50),
            behind,
            ..Limits::default()
        },
        digests: Some(digests.clone()),
        ..StoreConfig::memory()
    }
}

async fn open(disk: &Disk, digests: &Digests) -> Store {
    let latency = Arc::new(|| Duration::from_micros(300));
    Store::open_simulated(config(digests), Arc::new(NoPeers), disk, latency)
        .await
        .unwrap()
}

/// A random transaction. About a third are refused or have no effect.
fn random_txn(random: &mut StdRng, store: &Store) -> Txn {
    let mut txn = Txn::new();
    let first = random.random_range(0..OBJECTS);
    for number in 0..random.random_range(1..3) {
        let key = Key::from(format!(
            "/registry/core/configmaps/a/c{}",
            (first + number) % OBJECTS
        ));
        let stored = store.snapshot().entry(&key).map(|entry| entry.revision);
        // The weights of `Absent`, `At` and `Any` are 1, 2 and 1.
        let expect = match (random.random_range(0..4), stored) {
            (0, _) => Expect::Absent,
            (1 | 2, Some(revision)) => Expect::At(revision),
            _ => Expect::Any,
        };
        let text = random.random_range(0..1000);
        let filler = "x".repeat(random.random_range(0..200));
        let object = format!(
            r#"{{"metadata":{{"name":"c","resourceVersion":""}},"data":{{"n":"{text}","f":"{filler}"}}}}"#
        );
        txn = txn.with(match random.random_range(0..3) {
            0 => Change::Delete { key, expect },
            _ => Change::Put {
                key,
                expect,
                object: Encoded::new(object).unwrap(),
            },
        });
    }
    txn
}

/// Raises the cluster's *level*, the version of the log's formats, to the highest that this store
/// supports. An update is then logged as a difference from the old object.
async fn log_updates_as_deltas(store: &Store) {
    let epoch = store.leadership().borrow().unwrap();
    let supported_levels = BTreeMap::from([(store.identity().node, store.supports())]);
    // The test must pass at either level, so the result does not matter.
    let _ = store.raise(epoch, &supported_levels).await;
}

async fn commit_until_power_fails(store: &Store, disk: &Disk, random: &mut StdRng) {
    while !disk.is_dead() {
        let txn = random_txn(random, store);
        let has_timed_out = timeout(Duration::from_secs(1), store.commit(txn))
            .await
            .is_err();
        if has_timed_out {
            break;
        }
        // An occasional pause gives the write-behind time to start.
        if random.random_range(0..8) == 0 {
            sleep(Duration::from_millis(random.random_range(0..60))).await;
        }
    }
}

/// For each seed, the store crashes twice on one simulated disk. After each crash, the objects on
/// that disk must have the digest that was recorded for the last entry that they include.
#[tokio::test(start_paused = true)]
async fn a_crash_at_any_point_recovers_an_earlier_state() {
    let mut interrupted_writes = 0;
    for seed in 0..60 {
        let mut random = StdRng::seed_from_u64(seed);
        let (disk, digests) = (Disk::new(), Digests::default());
        for _ in 0..2 {
            let store = open(&disk, &digests).await;
            if random.random() {
                log_updates_as_deltas(&store).await;
            }
            disk.fail_after(random.random_range(0..250));
            commit_until_power_fails(&store, &disk, &mut random).await;
            drop(store);
            // Restore the power. Only some of the unflushed writes survive.
            let surviving_writes = random.random_range(0..=disk.unflushed());
            disk.restore(surviving_writes);
            // Read the disk without starting a store, so that the log is not replayed.
            let recovered = open_disk(
                &config(&digests),
                Box::new(disk.powered()),
                KeyRing::fixed(),
            )
            .unwrap();
            interrupted_writes += usize::from(recovered.writer.has_pending_writes());
            let recorded: BTreeMap<_, _> = digests.all().into_iter().collect();
            if let Some(applied) = recovered.applied {
                let expected = recorded.get(&applied.index);
                assert_eq!(
                    Some(&recovered.state.digest()),
                    expected,
                    "seed {seed} at {applied}"
                );
            }
        }
        // After the restart, each replayed entry gives the same state as it did the first time.
        let store = open(&disk, &digests).await;
        store.commit(Txn::new()).await.unwrap();
        let mut seen = BTreeMap::new();
        for (index, digest) in digests.all() {
            let first = *seen.entry(index).or_insert(digest);
            assert_eq!(first, digest, "seed {seed}, entry {index}");
        }
    }
    // The test proves nothing unless some crashes hit the write-behind.
    assert!(
        interrupted_writes > 10,
        "only {interrupted_writes} crashes interrupted a write of objects"
    );
}

/// A follower's last batch of disk jobs may hold a log entry, the objects that it changes, and the
/// shutdown. Whenever the power fails in that batch, the objects on disk must not be newer than the
/// log.
#[test]
fn an_interrupted_shutdown_leaves_no_objects_ahead_of_their_log() {
    // Build one log entry that writes all objects, and the changes that applying it makes.
    let (term, node) = (1, 1);
    let leader_id = Vote::new(term, node).leader_id;
    let log_id = LogId {
        leader_id,
        index: 0,
    };
    let puts = (0..OBJECTS).map(|number| Change::Put {
        key: Key::from(format!("/registry/core/configmaps/a/c{number}")),
        expect: Expect::Any,
        object: Encoded::new(format!(
            r#"{{"metadata":{{}},"data":"{}"}}"#,
            "x".repeat(400)
        ))
        .unwrap(),
    });
    let txn = Txn::new().with_all(puts);
    let (mut state, mut changed) = (State::default(), Vec::new());
    state.apply(&txn, &mut changed).unwrap();
    let proposal = Proposal { epoch: None, txn };
    let entry = LogEntry {
        log_id,
        payload: EntryPayload::Normal(Command::Batch(Batch(Arc::new(vec![proposal])))),
    };
    let applied = Applied {
        log_id: Some(log_id),
        revision: state.revision(),
        count: state.count() as u64,
        ..Applied::default()
    };
    let config = config(&Digests::default());
    // Fail the power after 0, 1, 2 and more disk operations, until the batch completes.
    for operations in 0.. {
        let disk = Disk::new();
        let recover = || open_disk(&config, Box::new(disk.powered()), KeyRing::fixed()).unwrap();
        let mut writer = recover().writer;
        disk.fail_after(operations);
        let objects = changed
            .iter()
            .map(|change| (change.entry.key.clone(), Some(change.entry.clone())));
        writer.run_jobs(vec![
            Job::Append(vec![entry.clone()], IOFlushed::noop()),
            Job::State {
                changed: objects.collect(),
                skipped: Vec::new(),
                applied: applied.clone(),
            },
            Job::Shutdown {
                reply: oneshot::channel().0,
            },
        ]);
        // If the power did not fail, the batch has completed. Each object is larger than `step`, so
        // it took its own write.
        if !disk.is_dead() {
            assert!(
                operations > u64::from(OBJECTS),
                "the objects were not written in steps"
            );
            return;
        }
        // Lose exactly one unflushed write. The simulated disk loses log appends first, so this is
        // the log entry, unless it was flushed before the objects were written.
        disk.restore(disk.unflushed().saturating_sub(1));
        // Recovery reports objects that are newer than the log as unreadable.
        let damage = recover().unreadable_objects;
        assert!(
            damage.is_none(),
            "after {operations} operations: {damage:?}"
        );
    }
}

/// The disk writer must not sleep longer than `COMMIT_INDEX_DELAY` while it has pending changes,
/// even if those are not due for an hour. A new commit index does not wake the writer, and must
/// still reach the disk within that delay.
#[test]
fn a_writer_with_pending_changes_wakes_in_time_to_write_the_commit_index() {
    let digests = Digests::default();
    let mut config = config(&digests);
    config.limits.behind.span = Duration::from_secs(3600);
    let disk = Box::new(Disk::new().powered());
    let mut writer = open_disk(&config, disk, KeyRing::fixed()).unwrap().writer;
    writer.run_jobs(vec![Job::State {
        changed: Vec::new(),
        skipped: Vec::new(),
        applied: Applied::default(),
    }]);
    assert!(writer.has_pending_writes());
    let Wait::AtMost(time) = writer.wait() else {
        panic!("the writer must not sleep while changes are pending");
    };
    assert!(time <= COMMIT_INDEX_DELAY, "{time:?}");
}
