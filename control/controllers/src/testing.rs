//! Fixtures for this crate's tests: an in-memory cluster from YAML, and functions that run one
//! reconcile in it and return its *plan*, the list of writes (actions) to make.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectName, time};
use caravel_store::{Snapshot, Store};
use jiff::Timestamp;
use serde_json::Value;
use tokio::time::Instant;

use crate::engine::controller::{Controller, ReconcileContext};
use crate::engine::writes::action::{Action, Plan, flattened};
use crate::engine::writes::outcomes::Outcomes;
use crate::fake::FakeExecutor;
use crate::settings::Settings;

/// The current time in all test reconciles.
pub const NOW: &str = "2026-01-01T00:01:00Z";

pub fn now() -> Timestamp {
    NOW.parse().expect("a time")
}

pub async fn cluster(objects: &[impl AsRef<str>]) -> (Store, Arc<FakeExecutor>) {
    let store = Store::memory().await.expect("memory opens");
    let executor = Arc::new(FakeExecutor::new(store.clone()));
    for text in objects {
        let documents = caravel_yaml::documents_to_json(text.as_ref().as_bytes(), &|_field| true);
        for json in documents.expect("YAML") {
            executor
                .put(&serde_json::from_slice::<Value>(&json).expect("JSON"))
                .await
                .expect("a valid object");
        }
    }
    (store, executor)
}

/// Parses `namespace/name`, or the name of a cluster-scoped object.
pub fn name(text: &str) -> ObjectName {
    text.split_once('/').map_or_else(
        || ObjectName::cluster(text),
        |(namespace, name)| ObjectName::new(namespace, name),
    )
}

/// Runs one reconcile of `key`, and returns its plan.
pub fn decide(controller: &Controller, cluster: &Snapshot, key: &str, settings: &Settings) -> Plan {
    decide_after(0, &Outcomes::default(), controller, cluster, key, settings)
}

/// As [`decide`], `seconds` after the controller first saw the cluster's objects. `last_outcomes`
/// holds the results of the key's previous reconcile.
fn decide_after(
    seconds: i64,
    last_outcomes: &Outcomes,
    controller: &Controller,
    cluster: &Snapshot,
    key: &str,
    settings: &Settings,
) -> Plan {
    let mut plan = decide_deferred(seconds, last_outcomes, controller, cluster, key, settings);
    plan.actions = plan.actions.into_iter().map(Action::built).collect();
    plan
}

/// As [`decide_after`], but leaves deferred actions unbuilt. A *deferred* action builds its object
/// only when it is sent.
pub fn decide_deferred(
    seconds: i64,
    last_outcomes: &Outcomes,
    controller: &Controller,
    cluster: &Snapshot,
    key: &str,
    settings: &Settings,
) -> Plan {
    let mut plan = (controller.reconcile)(
        &cluster.clone().into(),
        &name(key),
        &ReconcileContext {
            last: last_outcomes,
            now: now(),
            settings,
            leader_since: "2025-12-31T00:00:00Z".parse().expect("a time"),
            first_seen: &|_| time::after(now(), -seconds),
        },
    )
    .expect("readable objects");
    // Replace each group of actions by its members.
    plan.actions = flattened(plan.actions);
    plan
}

/// The plan for `key` in a cluster of these objects, as text.
pub async fn plan(controller: &Controller, key: &str, objects: &[impl AsRef<str>]) -> String {
    plan_after(0, controller, key, objects).await
}

/// As [`plan`], `seconds` after the objects were first seen.
pub async fn plan_after(
    seconds: i64,
    controller: &Controller,
    key: &str,
    objects: &[impl AsRef<str>],
) -> String {
    let (store, _) = cluster(objects).await;
    let settings = Settings::default();
    let last_outcomes = Outcomes::default();
    decide_after(
        seconds,
        &last_outcomes,
        controller,
        &store.snapshot(),
        key,
        &settings,
    )
    .to_string()
}

/// As [`plan`], for a second reconcile of the same cluster, `seconds` after the first. The second
/// reconcile is told that each timer that the first plan started has run for that long.
pub async fn plan_after_waiting(
    seconds: u64,
    controller: &Controller,
    key: &str,
    objects: &[impl AsRef<str>],
) -> String {
    let (store, _) = cluster(objects).await;
    let (snapshot, settings) = (store.snapshot(), Settings::default());
    let first = decide(controller, &snapshot, key, &settings);
    let waited = Duration::from_secs(seconds);
    let last_outcomes = Outcomes {
        timer_elapsed: first
            .running_timers
            .into_iter()
            .map(|what| (what, waited))
            .collect(),
        ..Outcomes::default()
    };
    decide_after(0, &last_outcomes, controller, &snapshot, key, &settings).to_string()
}

/// Waits until `holds` is true of the store. Panics after 20 s.
pub async fn eventually(store: &Store, what: &str, holds: impl Fn(&Snapshot) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut revisions = store.revisions();
    while !holds(&store.snapshot()) {
        tokio::select! {
            _ = revisions.changed() => {}
            () = tokio::time::sleep_until(deadline) => panic!("not within 20 s: {what}"),
        }
    }
}
