//! Measures the heap that reading a datastore needs. It is a program of its own, because it counts every thread's allocations.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::backup::Survivor;
use caravel_store::{Store, StoreConfig, Txn};

const STORED_MIB: usize = 64;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

// SAFETY: every call is passed on to the system's allocator unchanged.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        PEAK.fetch_max(ALLOCATED.fetch_add(layout.size(), Relaxed), Relaxed);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        ALLOCATED.fetch_sub(layout.size(), Relaxed);
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[tokio::test]
async fn reading_a_datastore_keeps_no_copy_of_its_objects() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::single(dir.path().join("data"), dir.path().join("keys"));
    config.limits.cache_bytes = 1 << 20;
    config.limits.tail_bytes = 1 << 20;
    let store = Store::open(config.clone()).await.unwrap();
    let json = format!(r#"{{"metadata":{{}},"a":"{}"}}"#, "x".repeat(1 << 20));
    let object = Encoded::new(json).unwrap();
    for number in 0..STORED_MIB {
        let key = Key::from(format!("/registry/core/secrets/a/{number}"));
        store
            .commit(Txn::create(key, object.clone()))
            .await
            .unwrap();
    }
    store.shutdown().await;
    // On a slow disk, a shutdown returns before the last objects are written.
    for _ in (0..2400).take_while(|_| caravel_store::is_open(&config.dir)) {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    let before = ALLOCATED.load(Relaxed);
    PEAK.store(before, Relaxed);
    let (_, objects) = Survivor::read_without(&config, vec![KeyRange::all()]).unwrap();
    let peak_mib = (PEAK.load(Relaxed) - before) >> 20;
    assert_eq!(objects.len(), STORED_MIB);
    assert!(peak_mib < STORED_MIB * 3 / 4, "{peak_mib} MiB");
}
