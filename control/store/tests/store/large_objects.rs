//! Decoding a large object takes long, so the store must not do it on an async worker.
//!
//! Each test has one worker. Its index or watch filter blocks until another task has run, which is
//! possible only if the store has moved the worker's tasks to another thread.

use std::time::Duration;

use caravel_api::{Encoded, Key, KeyRange};
use caravel_store::{Change, Expect, Index, Store, Txn, WatchFilter, WatchItem};
use k8s_openapi::api::core::v1::ConfigMap;

const PREFIX: &str = "/registry/core/configmaps/";

fn another_task_runs() -> bool {
    let (sender, receiver) = std::sync::mpsc::channel();
    tokio::spawn(async move { sender.send(()) });
    receiver.recv_timeout(Duration::from_secs(20)).is_ok()
}

async fn put_large_object(store: &Store) {
    let object = serde_json::json!({
        "metadata": {"name": "a", "namespace": "default"},
        "data": {"x": "x".repeat(1 << 20)},
    });
    let put = Change::Put {
        key: Key::from(format!("{PREFIX}default/a")),
        expect: Expect::Any,
        object: Encoded::new(object.to_string()).unwrap(),
    };
    store.commit(Txn::new().with(put)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_a_large_object_is_indexed() {
    static INDEX: Index<ConfigMap> = Index::of_entry(|_| vec![another_task_runs().to_string()]);
    let store = Store::memory().await.unwrap();
    put_large_object(&store).await;
    // The lookup is spawned, so that it runs on the worker.
    let lookup = tokio::spawn(async move { store.snapshot().lookup(&INDEX, None, "true").count() });
    assert_eq!(lookup.await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_while_a_large_object_is_matched_against_a_watch() {
    static VERDICT: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    let store = Store::memory().await.unwrap();
    let filter = WatchFilter::default().when("blocks", |_| {
        VERDICT.get_or_init(another_task_runs);
        true
    });
    let after = store.snapshot().revision();
    let mut watch = store
        .watch_where(KeyRange::prefix(PREFIX), filter, after)
        .await
        .unwrap();
    put_large_object(&store).await;
    while !matches!(watch.next().await.unwrap(), WatchItem::Event(_)) {}
    assert_eq!(VERDICT.get(), Some(&true));
}
