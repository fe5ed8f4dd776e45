//! Tests that the memory which a reconcile uses does not grow with the size of the object's
//! dependents, and that large objects are reconciled one at a time. To reconcile a large object, a
//! controller needs a *turn*, which is a permit of a process-wide semaphore.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::Duration;

use caravel_host::memory;
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::engine::runner::run_controllers;
use crate::testing::{cluster, decide_deferred, eventually};
use crate::workload::replica_set;
use crate::{CONTROLLERS, Controller, Outcomes, Settings};

/// The cache of decoded objects and the number of turns are derived from this memory limit.
const MEMORY_LIMIT: usize = 512 << 20;
/// The number of volumes that makes a pod spec large. The decoded spec then takes 2 MiB.
const MANY_VOLUMES: usize = 500;
const NO_VOLUMES: usize = 0;
const DEPENDENTS: usize = 24;

thread_local! {
    /// The bytes that this thread has allocated and not freed.
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<isize> = const { Cell::new(0) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn count(bytes: isize) {
    let live = LIVE_BYTES.get() + bytes;
    LIVE_BYTES.set(live);
    PEAK_BYTES.set(PEAK_BYTES.get().max(live));
}

/// Runs `work`, and returns the most memory that it had allocated at any one time, in MiB.
fn peak_mib_of(work: impl FnOnce()) -> isize {
    LIVE_BYTES.set(0);
    PEAK_BYTES.set(0);
    work();
    PEAK_BYTES.get() >> 20
}

// SAFETY: both methods pass their arguments on to the system's allocator, and the counter never allocates.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: the caller's guarantees are those that `System` needs.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }
}

fn pod_spec(volume_count: usize) -> Value {
    let volumes =
        Vec::from_iter((0..volume_count).map(|number| json!({"name": format!("v{number}")})));
    json!({"containers": [{"name": "c"}], "volumes": volumes})
}

fn template(volume_count: usize) -> Value {
    json!({"metadata": {"labels": {"app": "w"}}, "spec": pod_spec(volume_count)})
}

/// Builds an object in the namespace `a`, whose pod spec has this many volumes.
fn object(kind: &str, name: &str, volume_count: usize) -> Value {
    let selector = json!({"matchLabels": {"app": "w"}});
    let workload = json!({"replicas": 1, "selector": selector, "template": template(volume_count)});
    let (api_version, field, body) = match kind {
        "Pod" => ("v1", "spec", pod_spec(volume_count)),
        // `data` is decoded as plain JSON, which is smaller, so it needs more volumes to be large.
        "ControllerRevision" => (
            "apps/v1",
            "data",
            json!({"spec": {"template": template(6 * volume_count)}}),
        ),
        "CronJob" => (
            "batch/v1",
            "spec",
            json!({"schedule": "0 0 1 1 *", "jobTemplate": {}}),
        ),
        "Job" => ("batch/v1", "spec", workload),
        _ => ("apps/v1", "spec", workload),
    };
    let metadata = json!({"namespace": "a", "name": name, "uid": name, "labels": {"app": "w"}});
    json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, field: body})
}

fn with_namespace(objects: impl IntoIterator<Item = Value>) -> Vec<String> {
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "a"}});
    let all = [namespace].into_iter().chain(objects);
    all.map(|object| object.to_string()).collect()
}

/// How the dependents relate to their owner before the reconcile.
enum Ownership {
    Owned,
    /// They have no owner yet, and the reconcile must adopt them.
    Orphaned,
}

/// Returns an owner named `w`, preceded by its large dependents.
fn owner_with_dependents(
    owner_kind: &str,
    dependent_kind: &str,
    ownership: Ownership,
) -> Vec<Value> {
    let owner = object(owner_kind, "w", NO_VOLUMES);
    let references = match ownership {
        Ownership::Owned => {
            json!([{"apiVersion": owner["apiVersion"], "kind": owner_kind, "name": "w", "uid": "w", "controller": true}])
        }
        Ownership::Orphaned => json!([]),
    };
    let mut objects = Vec::new();
    for number in 0..DEPENDENTS {
        let mut dependent = object(dependent_kind, &format!("w-{number}"), MANY_VOLUMES);
        dependent["metadata"]["ownerReferences"] = references.clone();
        objects.push(dependent);
    }
    objects.push(owner);
    objects
}

#[tokio::test]
async fn a_reconcile_does_not_keep_all_decoded_dependents_in_memory_at_once() {
    memory::set_total(MEMORY_LIMIT);
    for (owner_kind, dependent_kind, ownership) in [
        ("Job", "Pod", Ownership::Owned),
        ("Job", "Pod", Ownership::Orphaned),
        ("ReplicaSet", "Pod", Ownership::Owned),
        ("StatefulSet", "Pod", Ownership::Owned),
        ("DaemonSet", "Pod", Ownership::Orphaned),
        ("DaemonSet", "ControllerRevision", Ownership::Owned),
        ("Deployment", "ReplicaSet", Ownership::Owned),
        ("CronJob", "Job", Ownership::Owned),
    ] {
        let objects = owner_with_dependents(owner_kind, dependent_kind, ownership);
        let (store, _) = cluster(&with_namespace(objects)).await;
        let is_named = |controller: &&Controller| controller.name.eq_ignore_ascii_case(owner_kind);
        let controller = CONTROLLERS.iter().find(is_named).unwrap();
        let last_outcomes = Outcomes::default();
        let settings = Settings::default();
        let seconds_since_first_seen = 0;
        // Reconcile the owner once, without performing the planned writes.
        let peak = peak_mib_of(|| {
            decide_deferred(
                seconds_since_first_seen,
                &last_outcomes,
                controller,
                &store.snapshot(),
                "a/w",
                &settings,
            );
        });
        // 24 decoded pod specs would take 48 MiB. The limit is below that, and includes the cache
        // of decoded objects, which may take 20 MiB.
        assert!(peak < 36, "{owner_kind} with {dependent_kind}: {peak} MiB");
    }
}

#[tokio::test(start_paused = true)]
async fn only_reconciles_of_large_objects_wait_for_a_permit() {
    static REPLICA_SETS: &[Controller] = &[replica_set::CONTROLLER];
    memory::set_total(MEMORY_LIMIT);
    // The small set wants one pod, and the large set three.
    let small = object("ReplicaSet", "small", NO_VOLUMES);
    let mut large = object("ReplicaSet", "large", MANY_VOLUMES);
    large["spec"]["replicas"] = 3.into();
    let (store, executor) = cluster(&with_namespace([small, large])).await;
    let epoch = store.leadership().borrow().unwrap();
    let pods = |snapshot: &Snapshot| snapshot.all::<Pod>(None).count();
    // With this memory limit there is only one turn, and the test holds it.
    let (component, other_namespace) = ("test", "b");
    let turn = memory::large_object_turn(component, other_namespace).await;
    let scenario = async {
        eventually(&store, "the small set has its pod", |snapshot| {
            pods(snapshot) == 1
        })
        .await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(pods(&store.snapshot()), 1);
        drop(turn);
        eventually(&store, "the large set has its pods", |snapshot| {
            pods(snapshot) == 1 + 3
        })
        .await;
    };
    tokio::select! {
        _ = run_controllers(REPLICA_SETS, store.clone(), executor, Settings::default(), epoch) => panic!("a controller has exited"),
        () = scenario => {}
    }
}
