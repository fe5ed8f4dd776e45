//! Tests `Store::superseded`: the bytes of replaced or deleted objects that stay in memory only
//! because a reader still holds them. The counters behind that figure are global to the process, so
//! this program has only one test.

use std::time::Duration;

use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::{RingLimits, Store, StoreConfig, Txn};

const SIZE: usize = 10_000;

#[tokio::test]
async fn an_object_held_by_a_snapshot_is_counted_but_the_watch_history_is_not() {
    // The watch history is kept in ring buffers.
    let rings = RingLimits {
        bytes: 10 * SIZE,
        burst: Duration::ZERO,
        ..RingLimits::default()
    };
    let config = StoreConfig {
        rings,
        ..StoreConfig::memory()
    };
    let store = Store::open(config).await.unwrap();
    let key = Key::from("/registry/core/pods/a/b".to_owned());
    let json = format!(r#"{{"metadata":{{}},"x":"{}"}}"#, "x".repeat(SIZE));
    let object = Encoded::new(json).unwrap();
    let mut held_snapshot = None;
    let mut revision = store.snapshot().revision();
    for _ in 0..10 {
        let create = Txn::create(key.clone(), object.clone());
        revision = store.commit(create).await.unwrap().revision;
        held_snapshot.get_or_insert_with(|| store.snapshot());
        store
            .commit(Txn::delete(key.clone(), revision))
            .await
            .unwrap();
    }
    let mut watch = store.watch(KeyRange::one(&key), revision).await.unwrap();
    let event = watch.try_next().unwrap().unwrap();
    // This caches the event's encoded watch frame, which must not be counted either.
    event.frame(|| event.entry.json.clone());
    assert_eq!(store.superseded() / SIZE as u64, 1);
    drop(held_snapshot);
    assert_eq!(store.superseded() / SIZE as u64, 0);
}
