//! Tests a controller's loop, which reconciles a batch of keys (object names) one after another in
//! one task. The tests define their own controllers.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use caravel_api::{ApiError, Kind};
use caravel_store::{Epoch, Snapshot, Undecodable};
use k8s_openapi::api::core::v1::{ConfigMap, Event};
use serde_json::json;

use super::*;
use crate::engine::controller::{itself, on};
use crate::fake::FakeExecutor;
use crate::testing::{cluster, eventually};
use crate::{Applied, Executor};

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

#[tokio::test(start_paused = true)]
async fn a_panic_beside_the_reconcile_fails_only_its_key_and_is_reported() {
    static PANICS_NEXT: AtomicBool = AtomicBool::new(false);
    // The engine asks for the wakes' kinds after a reconcile, to judge the size of its object.
    static FRAGILE: &[Controller] = &[Controller {
        wakes: &[{
            let mut wake = on::<ConfigMap>(itself);
            wake.kind = || {
                assert!(!PANICS_NEXT.swap(false, Ordering::Relaxed), "injected");
                Some(ConfigMap::resource_type())
            };
            wake
        }],
        reconcile: |cluster, key, _| {
            PANICS_NEXT.store(key.name == "a-delete", Ordering::Relaxed);
            plan(cluster, key)
        },
        ..CONTROLLER
    }];
    let names = ["a-delete", "b-delete"];
    let objects = names.map(|name| {
        format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, namespace: a}}}}")
    });
    let (store, executor) = cluster(&objects).await;
    let epoch = store.leadership().borrow().unwrap();
    let running = crate::engine::runner::run_controllers(
        FRAGILE,
        store.clone(),
        executor,
        Default::default(),
        epoch,
    );
    let is_done = |snapshot: &Snapshot| {
        let mut events = snapshot.all::<Event>(None).map(Result::unwrap);
        snapshot.all::<ConfigMap>(None).count() == 1
            && events.any(|event| event.involved_object.name.as_deref() == Some("a-delete"))
    };
    tokio::select! {
        _ = running => panic!("a loop has ended"),
        () = eventually(&store, "one key is done, and the other is reported", is_done) => {}
    }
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

/// Blocks its thread before each write, as slow encoding does, until another task has run. The
/// write therefore fails if it blocks the runtime's only worker thread.
struct BlockingExecutor(Arc<FakeExecutor>);

#[async_trait::async_trait]
impl Executor for BlockingExecutor {
    async fn apply(
        &self,
        epoch: Epoch,
        identity: &str,
        action: Action,
    ) -> Result<Applied, ApiError> {
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        receiver
            .recv_timeout(Duration::from_secs(20))
            .map_err(ApiError::internal)?;
        self.0.apply(epoch, identity, action).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_an_object_with_a_long_string_is_written() {
    // Both controllers remove the data of the ConfigMap `a/long`. The first does so when it
    // reconciles `a/long` itself, and the second when it reconciles `a/owner`.
    static BY_ITS_OWN_KEY: &[Controller] = &[Controller {
        reconcile: |cluster, key, _| {
            let mut object = ConfigMap::clone(&cluster.get::<ConfigMap>(key)?.unwrap());
            let update = object.data.take().map(|_| Action::update(&object));
            Ok(Plan::of(Vec::from_iter(update)))
        },
        ..CONTROLLER
    }];
    static BY_ANOTHER_KEY: &[Controller] = &[Controller {
        wakes: &[on::<ConfigMap>(|_| vec![ObjectName::new("a", "owner")])],
        reconcile: |cluster, _, _| {
            let key = ConfigMap::resource_type().key("a", "long");
            let entry = cluster.entry(&key).unwrap();
            let mut plan = Plan::nothing();
            if entry.decode::<ConfigMap>()?.data.is_some() {
                let clear = |object: &mut ConfigMap| object.data = None;
                plan.isolate([Action::update_stored(entry, clear)]);
            }
            Ok(plan)
        },
        ..CONTROLLER
    }];
    // The object is slow to encode, but below the size at which the loop treats objects as large.
    let text = "x".repeat(200_000);
    let long = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "long", "namespace": "a"}, "data": {"text": text}});
    for controllers in [BY_ITS_OWN_KEY, BY_ANOTHER_KEY] {
        let (store, executor) = cluster(&[] as &[&str]).await;
        executor.put(&long).await.unwrap();
        let epoch = store.leadership().borrow().unwrap();
        let running = crate::engine::runner::run_controllers(
            controllers,
            store.clone(),
            Arc::new(BlockingExecutor(executor)),
            Default::default(),
            epoch,
        );
        let is_done = |snapshot: &Snapshot| {
            let mut objects = snapshot.all::<ConfigMap>(None);
            objects.all(|object| object.unwrap().data.is_none())
        };
        tokio::select! {
            _ = running => panic!("a loop has ended"),
            () = eventually(&store, "the data is removed", is_done) => {}
        }
    }
}
