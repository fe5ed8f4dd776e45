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

thread_local! {
    /// This thread's allocated bytes, and the peak of that number.
    static BYTES: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

fn count(bytes: isize) {
    let (now, peak) = BYTES.get();
    BYTES.set((now + bytes, peak.max(now + bytes)));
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

/// A pod spec with this many volumes. With 500 volumes, the decoded spec takes 2 MiB.
fn pod_spec(volumes: usize) -> Value {
    let volumes = Vec::from_iter((0..volumes).map(|at| json!({"name": format!("v{at}")})));
    json!({"containers": [{"name": "c"}], "volumes": volumes})
}

fn template(volumes: usize) -> Value {
    json!({"metadata": {"labels": {"app": "w"}}, "spec": pod_spec(volumes)})
}

fn object(kind: &str, name: &str, volumes: usize) -> Value {
    let selector = json!({"matchLabels": {"app": "w"}});
    let workload = json!({"replicas": 1, "selector": selector, "template": template(volumes)});
    let (api_version, field, body) = match kind {
        "Pod" => ("v1", "spec", pod_spec(volumes)),
        "ControllerRevision" => (
            "apps/v1",
            "data",
            json!({"spec": {"template": template(6 * volumes)}}),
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

/// A reconcile must not keep the decoded form of all dependents in memory at once.
#[tokio::test]
async fn a_reconcile_does_not_keep_all_decoded_dependents_in_memory_at_once() {
    // The size of the cache of decoded objects is derived from this memory limit.
    memory::set_total(512 << 20);
    // Each case has the owner's kind, the kind of its 24 large dependents, and whether they are
    // already owned or must be adopted.
    for (kind, dependent, is_owned) in [
        ("Job", "Pod", true),
        ("Job", "Pod", false),
        ("ReplicaSet", "Pod", true),
        ("StatefulSet", "Pod", true),
        ("DaemonSet", "Pod", false),
        ("DaemonSet", "ControllerRevision", true),
        ("Deployment", "ReplicaSet", true),
        ("CronJob", "Job", true),
    ] {
        let owner = object(kind, "w", 0);
        let reference = json!({"apiVersion": owner["apiVersion"], "kind": kind, "name": "w", "uid": "w", "controller": true});
        let dependents = (0..24).map(|at| {
            let mut dependent = object(dependent, &format!("w-{at}"), 500);
            dependent["metadata"]["ownerReferences"] =
                json!(Vec::from_iter(is_owned.then_some(&reference)));
            dependent
        });
        let (store, _) = cluster(&with_namespace(dependents.chain([owner]))).await;
        let is_named = |controller: &&Controller| controller.name.eq_ignore_ascii_case(kind);
        let controller = CONTROLLERS.iter().find(is_named).unwrap();
        let last_outcomes = Outcomes::default();
        let settings = Settings::default();
        BYTES.set((0, 0));
        // Reconcile the owner once, without performing the planned writes.
        decide_deferred(
            0,
            &last_outcomes,
            controller,
            &store.snapshot(),
            "a/w",
            &settings,
        );
        // The limit includes the cache of decoded objects, which may take 20 MiB.
        let peak = BYTES.get().1 >> 20;
        assert!(peak < 36, "{kind} with {dependent}: {peak} MiB");
    }
}

#[tokio::test(start_paused = true)]
async fn only_reconciles_of_large_objects_wait_for_a_permit() {
    static REPLICA_SETS: &[Controller] = &[replica_set::CONTROLLER];
    memory::set_total(512 << 20);
    let mut objects =
        [("small", 0), ("large", 500)].map(|(name, volumes)| object("ReplicaSet", name, volumes));
    objects[1]["spec"]["replicas"] = 3.into();
    let (store, executor) = cluster(&with_namespace(objects)).await;
    let epoch = store.leadership().borrow().unwrap();
    let pods = |snapshot: &Snapshot| snapshot.all::<Pod>(None).count();
    // With this memory limit there is only one turn, and the test holds it.
    let turn = memory::large_object_turn("test", "b").await;
    let scenario = async {
        eventually(&store, "the small set has its pod", |snapshot| {
            pods(snapshot) == 1
        })
        .await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(pods(&store.snapshot()), 1);
        drop(turn);
        eventually(&store, "the large set has its pods", |snapshot| {
            pods(snapshot) == 4
        })
        .await;
    };
    tokio::select! {
        _ = run_controllers(REPLICA_SETS, store.clone(), executor, Settings::default(), epoch) => panic!("a controller has exited"),
        () = scenario => {}
    }
}
