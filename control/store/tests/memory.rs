//! Measures the heap that a datastore needs. It is a program of its own, because it counts every
//! thread's allocations.

use std::alloc::{GlobalAlloc, Layout, System};
use std::fs::File;
use std::io::Write as _;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use caravel_api::{Encoded, Key, KeyRange, Selector};
use caravel_store::backup::{self, Survivor};
use caravel_store::{Snapshot, Store, StoreConfig, Txn};

const STORED_MIB: usize = 64;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);
static PEAK: AtomicUsize = AtomicUsize::new(0);
static ONE_AT_A_TIME: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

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
async fn reading_or_restoring_a_datastore_keeps_no_copy_of_its_objects() {
    let _exclusive = ONE_AT_A_TIME.lock().await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = StoreConfig::single(dir.path().join("data"), dir.path().join("keys"));
    // Keep the page cache and the in-memory part of the log small.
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
    let file = dir.path().join("snapshot");
    let mut out = File::create(&file).unwrap();
    let (created, scheduled_by) = (0, None);
    // The backup is a header and a sequence of chunks.
    for chunk in store.backup(created, scheduled_by).await.unwrap().1 {
        out.write_all(&chunk).unwrap();
    }
    store.shutdown().await;
    // On a slow disk, a shutdown returns before the last objects are written. Wait up to two
    // minutes for the datastore to close.
    for _ in 0..2400 {
        if !caravel_store::is_open(&config.dir) {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    let before = ALLOCATED.load(Relaxed);
    PEAK.store(before, Relaxed);
    // `read_without` reads the stopped datastore, but leaves out the objects in the given ranges.
    // It returns the key and the size of each object that it left out.
    let (_, objects) = Survivor::read_without(&config, vec![KeyRange::all()]).unwrap();
    let peak_mib = (PEAK.load(Relaxed) - before) >> 20;
    assert_eq!(objects.len(), STORED_MIB);
    assert!(peak_mib < STORED_MIB * 3 / 4, "{peak_mib} MiB");

    let before = ALLOCATED.load(Relaxed);
    PEAK.store(before, Relaxed);
    let mut backup = backup::read(File::open(file).unwrap(), &config.keys_dir).unwrap();
    // A rehearsal is a restore into a scratch directory.
    backup::rehearse(&dir.path().join("scratch"), &mut backup, &[], &mut |_| true).unwrap();
    let peak_mib = (PEAK.load(Relaxed) - before) >> 20;
    assert!(peak_mib < STORED_MIB * 3 / 4, "a restore: {peak_mib} MiB");
}

/// One of the ten replicas of a Deployment.
fn pod(number: usize) -> (Key, Encoded) {
    let app = number / 10;
    let owner = format!("web{app}-6d4cf56db6");
    let name = format!("{owner}-{number:05}");
    let pod = serde_json::json!({
        "metadata": {
            "name": name, "namespace": "default", "uid": format!("{number:036}"),
            "labels": {"app": format!("web{app}"), "pod-template-hash": "6d4cf56db6"},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": format!("f{app:035}")}],
        },
        "spec": {"nodeName": format!("node-{}", number % 100)},
        "status": {"message": "x".repeat(3000)},
    });
    let key = Key::from(format!("/registry/core/pods/default/{name}"));
    (key, Encoded::new(pod.to_string()).unwrap())
}

#[tokio::test]
async fn a_pod_needs_little_more_memory_than_its_json() {
    const PODS: usize = 3000;
    let _exclusive = ONE_AT_A_TIME.lock().await;
    // A detached snapshot belongs to no store, so dropping it frees the pods.
    let snapshot = Snapshot::detached((0..PODS).map(pod));
    let pods = KeyRange::prefix("/registry/core/pods/");
    let selector = Selector::parse("app=web7").unwrap();
    assert_eq!(snapshot.select(&pods, &selector).count(), 10);
    let json: usize = snapshot.list(&pods).map(|pod| pod.json.len()).sum();

    let with_pods = ALLOCATED.load(Relaxed);
    drop(snapshot);
    let overhead = (with_pods - ALLOCATED.load(Relaxed) - json) / PODS;
    assert!(
        overhead < 1300,
        "{overhead} bytes for each pod's entry, metadata and indexes"
    );
}
