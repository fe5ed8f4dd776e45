//! Tests a controller's loop, which reconciles a batch of keys (object names) one after another in
//! one task. The tests define their own controllers.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use caravel_store::{Snapshot, Undecodable};
use k8s_openapi::api::core::v1::ConfigMap;

use super::*;
use crate::engine::controller::{itself, on};
use crate::testing::{cluster, eventually};

/// Deletes the ConfigMaps whose names end in `delete`, and panics for those that end in `panic`.
fn plan(cluster: &Cluster, key: &ObjectName) -> Result<Plan, Undecodable> {
    assert!(!key.name.ends_with("panic"), "injected");
    let actions = match cluster.get::<ConfigMap>(key)? {
        Some(object) if key.name.ends_with("delete") => vec![Action::delete(&*object)],
        _ => Vec::new(),
    };
    Ok(Plan::of(actions))
}

const CONTROLLER: Controller = Controller {
    name: "test",
    identity: "test",
    workers: 2,
    // A change to a ConfigMap queues that ConfigMap's own key.
    wakes: &[on::<ConfigMap>(itself)],
    reconcile: |cluster, key, _| plan(cluster, key),
};

/// Creates a ConfigMap for each name, and runs the controllers until only `remaining` ConfigMaps
/// are left. Panics if that takes more than 20 s.
async fn run_until_remaining(
    controllers: &'static [Controller],
    names: impl IntoIterator<Item = String>,
    remaining: usize,
) {
    let object = |name| {
        format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, namespace: a}}}}")
    };
    let (store, executor) = cluster(&Vec::from_iter(names.into_iter().map(object))).await;
    let epoch = store.leadership().borrow().unwrap();
    let running = crate::engine::runner::run_controllers(
        controllers,
        store.clone(),
        executor,
        Default::default(),
        epoch,
    );
    let is_done = |snapshot: &Snapshot| snapshot.all::<ConfigMap>(None).count() == remaining;
    tokio::select! {
        _ = running => panic!("a loop has ended"),
        () = eventually(&store, "the ConfigMaps are deleted", is_done) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn keys_that_need_no_write_are_reconciled_in_one_task_even_if_one_key_panics() {
    // The task that reconciled each of the keys `b0` to `b99`.
    static TASKS: Mutex<Vec<tokio::task::Id>> = Mutex::new(Vec::new());
    static COUNTING: &[Controller] = &[Controller {
        reconcile: |cluster, key, _| {
            if key.name.starts_with('b') {
                TASKS.lock().push(tokio::task::id());
            }
            plan(cluster, key)
        },
        ..CONTROLLER
    }];
    const KEYS: usize = 100;
    let names = (0..KEYS).map(|number| format!("b{number}"));
    let names = names.chain(["a-panic", "c-delete"].map(String::from));
    // Only `c-delete` is deleted, so `a-panic` remains too.
    run_until_remaining(COUNTING, names, KEYS + 1).await;
    let tasks = TASKS.lock();
    // Each key was reconciled once, and all of them in the same task.
    assert_eq!(tasks.len(), KEYS);
    assert_eq!(tasks.iter().collect::<HashSet<_>>().len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_blocked_reconcile_does_not_delay_the_keys_before_or_after_it() {
    static STUCK: AtomicBool = AtomicBool::new(true);
    static BLOCKING_ON_B: &[Controller] = &[Controller {
        reconcile: |cluster, key, _| {
            let until = Instant::now() + Duration::from_secs(30);
            while key.name == "b" && STUCK.load(Ordering::Relaxed) && Instant::now() < until {
                std::thread::sleep(BATCH_TIME);
            }
            plan(cluster, key)
        },
        ..CONTROLLER
    }];
    // This is the check: the other two ConfigMaps must be deleted while `b` still blocks.
    let names = ["a-delete", "b", "c-delete"].map(String::from);
    let remaining = 1;
    run_until_remaining(BLOCKING_ON_B, names, remaining).await;
    STUCK.store(false, Ordering::Relaxed);
}
