//! Tests the store on disks that lose unflushed writes, or that fail.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use caravel_api::{Encoded, Key, Revision};
use openraft::EntryPayload;
use tokio::time::timeout;

use super::{Store, WriterMode};
use crate::disk::backend::Backend as _;
use crate::disk::backend::memory::MemoryDisk;
use crate::disk::encryption::{Encryptor, KeyRing};
use crate::disk::open::{OpenError, open_memory};
use crate::disk::record;
use crate::objects::txn::{Change, CommitError, Expect, Txn};
use crate::raft::transport::NoPeers;
use crate::raft::{Batch, Command, LogEntry, LogId, Proposal};
use crate::replication::level::Level;
use crate::replication::splice::Splice;
use crate::store::config::{Limits, StoreConfig};

fn put(name: &str) -> Txn {
    let object = Encoded::new(format!(r#"{{"metadata":{{"name":"{name}"}}}}"#)).unwrap();
    Txn::new().with(Change::Put {
        key: key(name),
        expect: Expect::Any,
        object,
    })
}

fn key(name: &str) -> Key {
    Key::from(format!("/registry/core/configmaps/default/{name}"))
}

async fn open(disk: MemoryDisk) -> Store {
    try_open(disk).await.unwrap()
}

async fn try_open(disk: MemoryDisk) -> Result<Store, OpenError> {
    let limits = Limits {
        log_bytes: 6_000,
        trim_every: Duration::from_millis(5),
        ..Limits::default()
    };
    let config = StoreConfig {
        limits,
        ..StoreConfig::memory()
    };
    let opened = open_memory(&config, disk, KeyRing::fixed())?;
    Store::start(config, opened, Arc::new(NoPeers), WriterMode::Inline).await
}

#[tokio::test]
async fn a_power_failure_loses_no_acknowledged_write() {
    let mut disk = MemoryDisk::tracking_flushes();
    let mut acknowledged: Vec<(String, caravel_api::Revision)> = Vec::new();
    for round in 0..5 {
        let store = open(disk.clone()).await;
        for (name, revision) in &acknowledged {
            assert_eq!(
                store
                    .snapshot()
                    .entry(&key(name))
                    .map(|entry| entry.revision),
                Some(*revision),
                "{name} in round {round}"
            );
        }
        for n in 0..80 {
            let name = format!("r{round}n{n}");
            let revision = store.commit(put(&name)).await.unwrap().revision;
            acknowledged.push((name, revision));
        }
        // The store is not shut down, so its pending writes are lost.
        disk = disk.power_cut();
    }
}

#[tokio::test]
async fn a_power_failure_loses_writes_if_the_disk_skips_flushes() {
    // This checks that the previous test can fail. The disk ignores flushes, so a power cut must
    // lose the acknowledged write.
    let disk = MemoryDisk::tracking_flushes();
    let store = open(MemoryDisk::ignoring_flushes(&disk)).await;
    store.commit(put("a")).await.unwrap();
    let store = open(disk.power_cut()).await;
    assert!(store.snapshot().entry(&key("a")).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_disk_failure_stops_the_replica_and_acknowledges_nothing() {
    let disk = MemoryDisk::default();
    let store = open(disk.clone()).await;
    store.commit(put("a")).await.unwrap();
    disk.fail("no space left on device");
    for _ in 0..2 {
        assert_eq!(store.commit(put("b")).await, Err(CommitError::Unknown));
    }
    assert!(store.snapshot().entry(&key("b")).is_none());
    let why = timeout(Duration::from_secs(60), store.failure())
        .await
        .unwrap();
    assert!(why.contains("no space left"), "{why}");
    assert!(!store.status().healthy);
    // Committed objects stay readable.
    assert!(store.snapshot().entry(&key("a")).is_some());
}

/// Returns a disk with one object, and the ID of the disk's last log entry. `level` is the
/// cluster's feature level, which determines the formats that log entries may have.
async fn disk_with_one_object(level: Level) -> (MemoryDisk, LogId) {
    let disk = MemoryDisk::default();
    let store = open(disk.clone()).await;
    store.commit(put("a")).await.unwrap();
    if level > Level::FIRST {
        // The level is raised once every member has reported the highest level that it supports.
        let epoch = store.leadership().borrow().unwrap();
        let reports = BTreeMap::from([(store.identity().node, store.supports())]);
        assert_eq!(store.raise(epoch, &reports).await, Ok(level));
    }
    let last = store.log_position().last.unwrap();
    store.shutdown().await;
    (disk, last)
}

#[tokio::test(start_paused = true)]
async fn records_of_a_newer_release_are_refused_and_not_reported_as_damage() {
    let encryptor = Encryptor::new(KeyRing::fixed());
    let newer = |mut record: Vec<u8>| {
        // The first byte is the version of the format.
        record[0] = 3;
        record
    };
    // Each case writes one record of format version 3: a log entry, the position of the last
    // applied entry, or an object. `encrypt` takes a record's table, its key and its content.
    for record_kind in ["log entry", "applied", "object"] {
        let (mut disk, last) = disk_with_one_object(Level::FIRST).await;
        match record_kind {
            "log entry" => {
                let entry = LogEntry {
                    log_id: LogId {
                        index: last.index + 1,
                        ..last
                    },
                    payload: EntryPayload::Blank,
                };
                let index = entry.log_id.index;
                let record = newer(record::log_entry(&entry));
                let encrypted = encryptor.encrypt("log", &index.to_be_bytes(), &record);
                disk.append(vec![(index, encrypted)]).unwrap();
            }
            "applied" => {
                let record = newer(record::applied(&record::Applied::default()));
                let encrypted = encryptor.encrypt("applied", b"", &record);
                disk.write_objects(0, Vec::new(), Some(&encrypted)).unwrap();
            }
            _ => {
                let name = key("a");
                // Only the first byte, the version, matters.
                let record = [3; 40];
                let encrypted = encryptor.encrypt("state", name.as_bytes(), &record);
                disk.write_objects(0, vec![(name, Some(encrypted))], None)
                    .unwrap();
            }
        }
        let refused = try_open(disk).await.err().expect(record_kind);
        assert!(matches!(refused, OpenError::Newer { .. }), "{refused}");
        assert!(
            refused
                .to_string()
                .contains("version 3, which this release does not know"),
            "{refused}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_cannot_be_applied_stops_the_replica_and_is_not_skipped() {
    let encryptor = Encryptor::new(KeyRing::fixed());
    for (level, expected) in [
        (
            Level::FIRST,
            "was proposed while the cluster was at level 1",
        ),
        (Level::SPLICES, "this replica's state has diverged"),
    ] {
        let (mut disk, last) = disk_with_one_object(level).await;
        let index = last.index + 1;
        // This splice (an update as a delta) was computed from a different object than the stored
        // one. At the first level, splices are not allowed at all.
        let splice = Splice {
            prefix_len: 5_000,
            suffix_len: 1,
            middle: Bytes::from_static(b"x"),
        };
        let txn = Txn::new().with(Change::Splice {
            key: key("a"),
            at: Revision(1),
            splice,
        });
        let proposal = Proposal { epoch: None, txn };
        let entry = LogEntry {
            log_id: LogId { index, ..last },
            payload: EntryPayload::Normal(Command::Batch(Batch(Arc::new(vec![proposal])))),
        };
        let record = record::log_entry(&entry);
        let encrypted = encryptor.encrypt("log", &index.to_be_bytes(), &record);
        disk.append(vec![(index, encrypted)]).unwrap();
        let refused = try_open(disk).await.err().expect("it stops");
        assert!(refused.to_string().contains(expected), "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_background_task_fails_the_store() {
    let store = Store::memory().await.unwrap();
    store
        .inner
        .tasks
        .spawn("test", async { panic!("injected") });
    let reason = timeout(Duration::from_secs(60), store.failure()).await;
    assert_eq!(
        reason.unwrap(),
        "the store's test task panicked; this is a bug"
    );
    assert!(!store.status().healthy);
}
