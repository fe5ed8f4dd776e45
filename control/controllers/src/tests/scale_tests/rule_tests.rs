//! Tests three rules that every controller must obey in every reconcile, while users and nodes
//! change the cluster at random:
//!
//! - If time alone would make a controller write, its plan sets a timer.
//! - A refused write blocks only the writes that depend on it.
//! - In a list that several parties write, a controller changes only its own entries.
//!
//! A reconcile returns a *plan*: a list of writes, and an optional time to reconcile again (its
//! *timer*). A refused write stops the rest of the plan, or only the rest of its group if it is in
//! an *isolated* group.
//!
//! The `Harness` runs all controllers, and calls a `Rule` function for each reconcile. That
//! function returns the violations. It can repeat the reconcile with `reconcile.plan`, whose
//! arguments are a delay in seconds and the outcomes of the previous plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ApiError, Key};
use caravel_auth::Attributes;
use caravel_registry::certificates::x509::Request;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::testing::{Harness, Reconcile, Rule, writes};
use super::{SHARED, application, cluster, mutate, parse};
use crate::engine::writes::action::{Batching, flattened};
use crate::engine::writes::outcomes::{Attempt, Verb};
use crate::identity::certificates::Issuer;
use crate::testing::{NOW, now};
use crate::{Action, ApiService, CONTROLLERS, Outcomes, Plan, Server};

/// The writes whose refusal may stop the rest of their plan, each with the reason. Either later
/// writes depend on such a write, or upstream stops there too.
const MAY_BLOCK: &[(&str, &str)] = &[
    (
        "deployment: Update replicasets",
        "the Deployment's status assumes that its ReplicaSets were updated",
    ),
    (
        "endpointslice: Create endpointslices",
        "an old slice must remain until its replacement exists",
    ),
    (
        "job: UpdateStatus jobs",
        "a pod keeps its finalizer until the status lists it",
    ),
    (
        "node-health: UpdateStatus nodes",
        "a conflict may mean that the node has recovered and sent a heartbeat",
    ),
    (
        "persistentvolumeclaim-binder: Update persistentvolumes",
        "a claim names only a volume that is reserved for it",
    ),
    (
        "storage-version-migrator: UpdateStatus customresourcedefinitions",
        "a migration has succeeded only once the old versions are dropped",
    ),
];

/// Controllers that write nothing but events.
const ONLY_EVENTS: [&str; 1] = [crate::network::ingress_problems::CONTROLLER.name];

const LIFECYCLE: &str = include_str!("lifecycle.yaml");
const DAY: i64 = 86_400;
/// Marks the list entries that belong to another party than the controllers.
const FOREIGN: &str = "example.com/foreign";
/// Lists that several parties write, each with the JSON pointer to the field that identifies an
/// entry. A finalizer is its own identifier.
const SHARED_LISTS: [(&str, &str); 4] = [
    ("/metadata/finalizers", ""),
    ("/metadata/ownerReferences", "/uid"),
    ("/spec/taints", "/key"),
    ("/status/conditions", "/type"),
];

/// Makes a change that a user or a node would make.
async fn make_random_change(harness: &Harness, random: &mut StdRng) {
    let kinds = [
        "pods",
        "pods",
        "pods",
        "deployments",
        "daemonsets",
        "statefulsets",
        "jobs",
        "cronjobs",
        "nodes",
    ];
    let kind = *kinds.choose(random).unwrap();
    let mut keys: Vec<Key> = harness.keys();
    keys.retain(|key| key.as_str().contains(&format!("/{kind}/")));
    let Some(key) = keys.choose(random) else {
        return;
    };
    let number = random.random_range(0..4_usize);
    let choice = random.random_range(0..3);
    let change = |object: &mut Value| {
        if kind == "pods" || kind == "nodes" {
            let ready = if number < 2 { "True" } else { "False" };
            object["status"]["phase"] =
                ["Running", "Running", "Succeeded", "Failed"][number].into();
            object["status"]["conditions"] =
                json!([{"type": "Ready", "status": ready, "lastTransitionTime": NOW}]);
            return;
        }
        let generation = object["metadata"]["generation"].as_i64().unwrap_or(0);
        object["metadata"]["generation"] = (generation + 1).into();
        let spec = &mut object["spec"];
        match (kind, choice) {
            ("cronjobs", _) => spec["schedule"] = "* * * * *".into(),
            ("jobs", 0) => spec["suspend"] = (number < 2).into(),
            ("jobs", 1) => spec["activeDeadlineSeconds"] = 90.into(),
            ("jobs", _) => spec["ttlSecondsAfterFinished"] = 90.into(),
            (_, 0) => spec["replicas"] = number.into(),
            (_, 1) => spec["minReadySeconds"] = 30.into(),
            _ => {
                spec["template"]["metadata"]["annotations"] = json!({"version": number.to_string()})
            }
        }
    };
    harness.edit(key, change).await;
}

/// Adds another party's entry to each shared list of an object.
async fn add_foreign_entries(harness: &Harness, key: &Key) {
    let owner = json!({"apiVersion": "example.com/v1", "kind": "Foreign", "name": "foreign", "uid": FOREIGN});
    let condition = json!({"type": FOREIGN, "status": "True", "reason": "", "message": "", "lastTransitionTime": NOW});
    let change = |object: &mut Value| {
        for (part, list, entry) in [
            ("metadata", "finalizers", json!(FOREIGN)),
            ("metadata", "ownerReferences", owner),
            (
                "spec",
                "taints",
                json!({"key": FOREIGN, "effect": "NoSchedule"}),
            ),
            ("status", "conditions", condition),
        ] {
            let entries = object.pointer_mut(&format!("/{part}/{list}"));
            if let Some(Value::Array(entries)) = entries
                && !entries.contains(&entry)
            {
                entries.push(entry);
            }
        }
    };
    harness.edit(key, change).await;
}

struct FakeIssuer;

impl Issuer for FakeIssuer {
    fn sign(&self, _: &Request, _: &[String], _: Duration) -> Result<String, String> {
        Ok("certificate".to_owned())
    }

    fn allows(&self, _: &Attributes<'_>) -> bool {
        true
    }

    fn reserves(&self, _: &str) -> bool {
        false
    }
}

/// Checks `rule` while all objects are created, expire and terminate. Returns each violation with
/// an example. Fails if a controller never writes in that time.
pub async fn lifecycle(rule: Rule) -> BTreeMap<String, String> {
    let mut harness = Harness::new().await;
    harness.rule = Some(rule);
    harness.settings.issuer = Some(Arc::new(FakeIssuer));
    harness.settings.terminated_pod_threshold = 1;
    let server = Server {
        address: ([192, 0, 2, 250], 6443).into(),
        silent: Some(Duration::ZERO),
    };
    harness.settings.api = Some(ApiService {
        ip: [10, 43, 0, 1].into(),
        servers: Arc::new(move || vec![server.clone()]),
    });
    for object in [parse(SHARED), application(1), parse(LIFECYCLE)].concat() {
        harness.put(&object).await;
    }
    for seconds in [0, 2 * DAY] {
        for key in harness.keys() {
            add_foreign_entries(&harness, &key).await;
        }
        harness.advance(seconds);
        harness.settle().await;
    }
    for key in harness.keys() {
        let terminate = |object: &mut Value| object["metadata"]["deletionTimestamp"] = NOW.into();
        harness.edit(&key, terminate).await;
    }
    harness.settle().await;
    let names = CONTROLLERS.iter().map(|controller| controller.name);
    let idle = Vec::from_iter(names.filter(|name| !harness.writers.contains(name)));
    assert_eq!(
        idle, ONLY_EVENTS,
        "add objects to scale_tests/*.yaml that make these controllers write"
    );
    harness.violations
}

/// Checks `rule` during `lifecycle` and during random changes, and returns all violations.
async fn violations(rule: Rule) -> BTreeMap<String, String> {
    let seeds = std::env::var("CARAVEL_SEEDS").map_or(1, |seeds| seeds.parse().unwrap());
    let originals = [parse(SHARED), application(1)].concat();
    let mut found = lifecycle(rule).await;
    for seed in 0..seeds {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut harness = cluster([]).await;
        harness.rule = Some(rule);
        for object in application(1) {
            harness.put(&object).await;
        }
        for _ in 0..100 {
            harness.settle().await;
            add_foreign_entries(&harness, harness.keys().choose(random).unwrap()).await;
            make_random_change(&harness, random).await;
            if random.random_bool(0.3) {
                mutate(&mut harness, &originals, random).await;
            }
        }
        found.append(&mut harness.violations);
    }
    found
}

/// Describes a write by its verb and resource, such as `Delete pods`.
fn summary(attempt: &Attempt) -> String {
    let kind = attempt.object.as_ref().map(|(kind, _)| &*kind.plural);
    format!("{:?} {}", attempt.verb, kind.unwrap_or("objects"))
}

/// Takes a reconcile that plans no writes now, and repeats it one second before its timer, or after
/// a day if it sets no timer. Returns the writes that it plans then, each of which is a violation.
fn writes_before_the_timer(reconcile: &Reconcile<'_>) -> Vec<String> {
    let first = reconcile.plan(0, &Outcomes::default());
    // A plan with writes needs no timer, because it is followed by another reconcile.
    let Some(first) = first.filter(|plan| writes(plan.clone()).is_empty()) else {
        return Vec::new();
    };
    let until_timer = first.again_at.map_or(DAY, |at| {
        at.as_second() - now().as_second() - reconcile.elapsed
    });
    let seconds = (until_timer - 1).max(0);
    let waited = Duration::from_secs(seconds.unsigned_abs());
    // Pass on what the first plan left for the next: its stopwatches, advanced by the wait, and its
    // back-off counters.
    let last = Outcomes {
        timer_elapsed: first
            .running_timers
            .into_iter()
            .map(|what| (what, waited))
            .collect(),
        counters: first.counters,
        ..Outcomes::default()
    };
    let later = reconcile.plan(seconds, &last).map(writes);
    let later = later.unwrap_or_default().into_iter();
    later.map(|action| summary(&Attempt::of(&action))).collect()
}

#[tokio::test]
async fn a_time_dependent_reconcile_sets_a_requeue_timer() {
    let found = violations(writes_before_the_timer).await;
    assert!(found.is_empty(), "planned before the timer: {found:#?}");
}

/// Whether the failure of the write `refused` would stop `plan` before it writes to another object.
fn blocks(plan: Plan, refused: &Attempt) -> bool {
    let mut sequence = flattened(plan.actions.clone());
    for action in plan.actions {
        if let Action::Isolated(group) = action
            && group.iter().any(|action| Attempt::of(action) == *refused)
        {
            sequence = group;
        }
    }
    let mut rest = sequence
        .into_iter()
        .skip_while(|action| Attempt::of(action) != *refused);
    let Some(batching) = rest.next().map(|action| action.batching()) else {
        return false;
    };
    // Writes of the same batch are sent concurrently, so the failure does not stop them.
    rest.skip_while(|action| batching != Batching::Alone && action.batching() == batching)
        .map(|action| Attempt::of(&action))
        .any(|later| later.verb != Verb::Emit && later.object != refused.object)
}

/// Refuses each planned write once, and returns those that would still block other writes in the
/// next plan.
fn blocking_writes(reconcile: &Reconcile<'_>) -> Vec<String> {
    let first = reconcile.plan(0, &Outcomes::default()).map(writes);
    let attempts = Vec::from_iter(first.iter().flatten().map(Attempt::of));
    let still_blocks = |attempt: &&Attempt| {
        let last = Outcomes {
            refused: vec![((*attempt).clone(), ApiError::bad_request("denied"))],
            ..Outcomes::default()
        };
        attempts.len() > 1
            && reconcile
                .plan(0, &last)
                .is_some_and(|plan| blocks(plan, attempt))
    };
    attempts.iter().filter(still_blocks).map(summary).collect()
}

#[tokio::test]
async fn a_rejected_write_blocks_only_the_writes_that_depend_on_it() {
    let mut found = violations(blocking_writes).await;
    found.retain(|write, _| !MAY_BLOCK.iter().any(|(listed, _)| listed == write));
    assert!(
        found.is_empty(),
        "use `Plan::isolate`, or add the reason to MAY_BLOCK: {found:#?}"
    );
}

/// Returns the shared lists in which a planned update would drop the foreign entry or duplicate an
/// entry.
fn damaged_lists(reconcile: &Reconcile<'_>) -> Vec<String> {
    let actions = reconcile.plan(0, &Outcomes::default()).map(writes);
    let mut damaged = Vec::new();
    for action in actions.into_iter().flatten().map(Action::built) {
        let is_status = matches!(action, Action::UpdateStatus { .. });
        let (Action::Update {
            resource_type,
            name,
            object,
        }
        | Action::UpdateStatus {
            resource_type,
            name,
            object,
        }) = action
        else {
            continue;
        };
        let Some(stored) = reconcile
            .cluster
            .entry(&resource_type.key(&name.namespace, &name.name))
        else {
            continue;
        };
        let stored: Value = serde_json::from_slice(&stored.json).unwrap();
        for (list, key) in SHARED_LISTS {
            let keys = |object: &Value| -> Vec<String> {
                let entries = object
                    .pointer(list)
                    .and_then(Value::as_array)
                    .into_iter()
                    .flatten();
                entries
                    .filter_map(|entry| Some(entry.pointer(key)?.as_str()?.to_owned()))
                    .collect()
            };
            let (before, after) = (keys(&stored), keys(&object.to_value()));
            let has_foreign = |keys: &[String]| keys.iter().any(|key| key == FOREIGN);
            // A taint's key may occur once for each effect.
            let has_duplicate =
                |keys: &[String]| key != "/key" && BTreeSet::from_iter(keys).len() < keys.len();
            if is_status == list.starts_with("/status")
                && ((has_foreign(&before) && !has_foreign(&after))
                    || (has_duplicate(&after) && !has_duplicate(&before)))
            {
                damaged.push(format!("{list} of {}", resource_type.plural));
            }
        }
    }
    damaged
}

#[tokio::test]
async fn a_controller_changes_only_its_own_entries_of_a_shared_list() {
    let found = violations(damaged_lists).await;
    assert!(found.is_empty(), "an entry was lost or doubled: {found:#?}");
}
