//! Tests that a running store frees the disk space of deleted objects.

use std::fs;
use std::path::Path;
use std::time::Duration;

use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::{Change, Expect, Reclaim, Store, StoreConfig, Txn};
use tokio::time::{Instant, interval};

const MIB: u64 = 1 << 20;

fn key(number: usize) -> Key {
    Key::from(format!("/registry/core/configmaps/default/c{number}"))
}

fn put(number: usize, size: usize) -> Txn {
    let data = "x".repeat(size);
    let json = format!(r#"{{"metadata":{{"name":"c{number}"}},"data":"{data}"}}"#);
    Txn::new().with(Change::Put {
        key: key(number),
        expect: Expect::Any,
        object: Encoded::new(json).unwrap(),
    })
}

/// The total length of the files under `path`. Space that is preallocated beyond the end of a file
/// does not count.
fn total_file_size(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| total_file_size(&entry.path()))
            .sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

fn contents(store: &Store) -> Vec<(Key, u64)> {
    let snapshot = store.snapshot();
    let range = KeyRange::all();
    let entries = snapshot.list(&range);
    entries
        .map(|entry| (entry.key.clone(), entry.revision.0))
        .collect()
}

/// Makes small writes until `is_done` returns true.
async fn write_until(store: &Store, is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    let mut tick = interval(Duration::from_millis(20));
    for number in (1000..1020).cycle() {
        if is_done() {
            return;
        }
        assert!(Instant::now() < deadline, "{:?}", store.status().disk);
        store.commit(put(number, 100)).await.unwrap();
        tick.tick().await;
    }
}

#[tokio::test]
async fn the_space_of_deleted_objects_comes_back_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::single(dir.path().join("data"), dir.path().join("keys"));
    // Flush the write-behind buffer to the database early, and check often for unused space.
    config.limits.behind.bytes = 1 << 20;
    config.limits.reclaim = Reclaim {
        every: Duration::from_millis(50),
        min_waste: MIB,
        log_age: Duration::from_millis(200),
    };
    let store = Store::open(config.clone()).await.unwrap();
    for number in 0..100 {
        store.commit(put(number, 250_000)).await.unwrap();
    }
    write_until(&store, || total_file_size(&config.dir) > 45 * MIB).await;
    for number in 1..100 {
        let delete = Change::Delete {
            key: key(number),
            expect: Expect::Any,
        };
        store.commit(Txn::new().with(delete)).await.unwrap();
    }
    write_until(&store, || {
        total_file_size(&config.dir) < 16 * MIB && store.status().disk.defragmentations > 0
    })
    .await;
    store.commit(put(1, 10)).await.unwrap();
    let expected = contents(&store);
    store.shutdown().await;

    // An interrupted defragmentation would leave this directory, and the next start removes it.
    let leftover = config.dir.join("sled.new");
    fs::create_dir_all(leftover.join("blobs")).unwrap();
    let store = Store::open(config).await.unwrap();
    assert_eq!(contents(&store), expected);
    assert!(!leftover.exists());
    store.shutdown().await;
}
