//! Rotates the encryption key while the store is in use, and across restarts. The store
//! re-encrypts the records of the old key in the background.
//!
//! A rotation has three steps. `hold_key` adds a key, `use_key` makes it the current key, and
//! `retire_key` removes the old key. In `encryption_status`, `key` is the ID of the current key,
//! and `holds` lists the IDs of all keys.

use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::{Change, Expect, KeyError, Store, StoreConfig, Txn};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const OBJECTS: usize = 300;
/// The ID of the key of a new store.
const OLD_KEY: u32 = 1;
const NEW_KEY: u32 = 2;

async fn open(dir: &Path) -> Store {
    let mut config = StoreConfig::single(dir.join("data"), dir.join("keys"));
    // Write objects to disk at once, instead of keeping them only in memory and the log.
    config.limits.behind = caravel_store::WriteBehind::eager();
    Store::open(config).await.unwrap()
}

async fn create_secrets(store: &Store, name: &str) {
    for n in 0..OBJECTS {
        // Some objects are so large that the disk backend splits them into pieces.
        let text = "s3cret".repeat(if n % 50 == 0 { 30_000 } else { 20 });
        let json = format!(r#"{{"metadata":{{"name":"{name}-{n}"}},"x":"{text}"}}"#);
        let txn = Txn::new().with(Change::Put {
            key: Key::from(format!("/registry/core/secrets/{name}-{n}")),
            expect: Expect::Absent,
            object: Encoded::new(json).unwrap(),
        });
        store.commit(txn).await.unwrap();
    }
}

fn count_secrets(store: &Store) -> usize {
    let snapshot = store.snapshot();
    snapshot
        .list(&KeyRange::prefix("/registry/core/secrets/"))
        .count()
}

async fn wait_until_reencrypted(store: &Store) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while store.encryption_status().is_reencrypting() {
        assert!(Instant::now() < deadline, "{:?}", store.encryption_status());
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test]
async fn the_old_key_can_be_retired_after_reencryption() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    create_secrets(&store, "before").await;
    // The new key does not exist yet, so its ID is the next free one.
    assert!(matches!(
        store.use_key(NEW_KEY).await,
        Err(KeyError::Unknown(NEW_KEY))
    ));
    assert_eq!(store.unused_key().unwrap(), NEW_KEY);
    store
        .hold_key(NEW_KEY, caravel_store::keys::random())
        .unwrap();
    assert_eq!(store.encryption_status().key, OLD_KEY);
    store.use_key(NEW_KEY).await.unwrap();
    // Records that are not yet re-encrypted still need the old key.
    assert!(matches!(
        store.retire_key(OLD_KEY),
        Err(KeyError::InUse(OLD_KEY))
    ));
    create_secrets(&store, "after").await;
    wait_until_reencrypted(&store).await;
    // The current key can never be retired.
    assert!(matches!(
        store.retire_key(NEW_KEY),
        Err(KeyError::InUse(NEW_KEY))
    ));
    store.retire_key(OLD_KEY).unwrap();
    assert_eq!(store.encryption_status().holds, [NEW_KEY]);
    store.shutdown().await;
    // The store opens with only the new key.
    let reopened = open(dir.path()).await;
    assert_eq!(count_secrets(&reopened), 2 * OBJECTS);
    assert!(!reopened.encryption_status().is_reencrypting());
    assert_eq!(reopened.encryption_status().key, NEW_KEY);
    reopened.shutdown().await;
}

#[tokio::test]
async fn reencryption_resumes_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    create_secrets(&store, "before").await;
    store
        .hold_key(NEW_KEY, caravel_store::keys::random())
        .unwrap();
    store.shutdown().await;
    // The new key is stored, but `use_key` was not called, so the old key stays current.
    let store = open(dir.path()).await;
    assert_eq!(store.encryption_status().key, OLD_KEY);
    store.use_key(NEW_KEY).await.unwrap();
    store.shutdown().await;
    let store = open(dir.path()).await;
    let encryption = store.encryption_status();
    assert_eq!(
        (encryption.key, encryption.holds.as_slice()),
        (NEW_KEY, &[OLD_KEY, NEW_KEY][..])
    );
    wait_until_reencrypted(&store).await;
    store.retire_key(OLD_KEY).unwrap();
    store.shutdown().await;
    let store = open(dir.path()).await;
    assert_eq!(count_secrets(&store), OBJECTS);
    store.shutdown().await;
}
