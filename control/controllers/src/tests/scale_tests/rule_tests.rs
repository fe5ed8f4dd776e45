//! Tests three rules that every controller must obey in every reconcile, while users and nodes
//! change the cluster at random:
//!
//! - If time alone would make a controller write, its plan sets a requeue.
//! - A refused write blocks only the writes that depend on it.
//! - In a list that several parties write, a controller changes only its own entries.
//!
//! A reconcile returns a `Plan`: a list of writes, and optionally a *requeue*, the time of the next
//! reconcile. The `Harness` runs all controllers, and passes each reconcile to a `Rule` function,
//! which returns the violations. Each test below is followed by its rule.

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
const TAINTS: &str = "/spec/taints";
/// Lists that several parties write, each with the JSON pointer to the field that identifies an
/// entry. A finalizer is its own identifier.
const SHARED_LISTS: [(&str, &str); 4] = [
    ("/metadata/finalizers", ""),
    ("/metadata/ownerReferences", "/uid"),
    (TAINTS, "/key"),
    ("/status/conditions", "/type"),
];

#[tokio::test]
async fn a_time_dependent_reconcile_sets_a_requeue_timer() {
    let found = violations(writes_before_the_requeue).await;
    assert!(found.is_empty(), "planned before the requeue: {found:#?}");
}

/// Finds the writes that time alone causes, but for which no requeue is set. It repeats an idle
/// reconcile one second before its requeue, or after a day if it has none, and returns its writes.
fn writes_before_the_requeue(reconcile: &Reconcile<'_>) -> Vec<String> {
    let Some(first) = reconcile.plan() else {
        return Vec::new();
    };
    // A plan with writes needs no requeue, because it is followed by another reconcile.
    if !writes(first.clone()).is_empty() {
        return Vec::new();
    }
    // The reconcile runs `elapsed` seconds after the tests' fixed time `now()`.
    let until_requeue = match first.again_at {
        Some(at) => at.as_second() - now().as_second() - reconcile.elapsed,
        None => DAY,
    };
    let delay = (until_requeue - 1).max(0);
    let outcomes = outcomes_after(first, Duration::from_secs(delay.unsigned_abs()));
    let Some(later) = reconcile.plan_after(delay, &outcomes) else {
        return Vec::new();
    };
    writes(later)
        .iter()
        .map(|action| verb_and_resource(&Attempt::of(action)))
        .collect()
}

/// Returns the state that the next reconcile gets if it runs `delay` after `plan`. A plan's timers
/// measure how long the controller has waited for something, so each has run for `delay`.
fn outcomes_after(plan: Plan, delay: Duration) -> Outcomes {
    let timers = plan.running_timers.into_iter();
    Outcomes {
        timer_elapsed: timers.map(|timer| (timer, delay)).collect(),
        counters: plan.counters,
        ..Outcomes::default()
    }
}

/// Describes a write by its verb and resource, such as `Delete pods`.
fn verb_and_resource(attempt: &Attempt) -> String {
    let kind = attempt.object.as_ref().map(|(kind, _)| &*kind.plural);
    format!("{:?} {}", attempt.verb, kind.unwrap_or("objects"))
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

/// Returns the planned writes that would block other writes for as long as they are refused.
///
/// For each write, it repeats the reconcile as if that write had just been refused. The controller
/// may react by dropping the write, isolating it, or moving it to the end. Otherwise the write is a
/// violation.
fn blocking_writes(reconcile: &Reconcile<'_>) -> Vec<String> {
    let first = reconcile.plan().map(writes);
    let attempts = Vec::from_iter(first.iter().flatten().map(Attempt::of));
    if attempts.len() <= 1 {
        return Vec::new();
    }
    let mut blocking = Vec::new();
    for attempt in &attempts {
        let outcomes = Outcomes {
            refused: vec![(attempt.clone(), ApiError::bad_request("denied"))],
            ..Outcomes::default()
        };
        let no_delay = 0;
        let next_plan = reconcile.plan_after(no_delay, &outcomes);
        if next_plan.is_some_and(|plan| blocks_other_writes(plan, attempt)) {
            blocking.push(verb_and_resource(attempt));
        }
    }
    blocking
}

/// Whether the failure of the write `refused` would stop `plan` before it writes to another object.
fn blocks_other_writes(plan: Plan, refused: &Attempt) -> bool {
    // A failure stops the rest of the plan. If the write is in an `Action::Isolated` group, it
    // stops only the rest of that group.
    let mut sequence = flattened(plan.actions.clone());
    for action in plan.actions {
        if let Action::Isolated(group) = action
            && group.iter().any(|action| Attempt::of(action) == *refused)
        {
            sequence = group;
        }
    }
    let Some(position) = sequence
        .iter()
        .position(|action| Attempt::of(action) == *refused)
    else {
        // The plan no longer has the refused write.
        return false;
    };
    // Writes of the same batch are sent concurrently, so the failure does not stop them.
    let batching = sequence[position].batching();
    let is_in_same_batch =
        |action: &Action| batching != Batching::Alone && action.batching() == batching;
    let stopped = sequence[position + 1..]
        .iter()
        .skip_while(|action| is_in_same_batch(action));
    // Losing an event, or another write to the same object, does not count.
    stopped
        .map(Attempt::of)
        .any(|later| later.verb != Verb::Emit && later.object != refused.object)
}

#[tokio::test]
async fn a_controller_changes_only_its_own_entries_of_a_shared_list() {
    let found = violations(damaged_lists).await;
    assert!(found.is_empty(), "an entry was lost or doubled: {found:#?}");
}

/// Returns the shared lists in which a planned update would drop the foreign entry or duplicate an
/// entry.
fn damaged_lists(reconcile: &Reconcile<'_>) -> Vec<String> {
    let actions = reconcile.plan().map(writes);
    let mut damaged = Vec::new();
    for action in actions.into_iter().flatten().map(Action::built) {
        let is_status_update = matches!(action, Action::UpdateStatus { .. });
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
        let updated = object.to_value();
        for (list, id_field) in SHARED_LISTS {
            // A status update stores only the status, and any other update stores only the rest.
            let writes_list = is_status_update == list.starts_with("/status");
            let before = entry_ids(&stored, list, id_field);
            let after = entry_ids(&updated, list, id_field);
            let drops_foreign = before.contains(&FOREIGN) && !after.contains(&FOREIGN);
            // A taint's key may occur once for each effect.
            let adds_duplicate = list != TAINTS && has_duplicate(&after) && !has_duplicate(&before);
            if writes_list && (drops_foreign || adds_duplicate) {
                damaged.push(format!("{list} of {}", resource_type.plural));
            }
        }
    }
    damaged
}

/// Returns the identifiers of a list's entries. `list` and `id_field` are JSON pointers.
fn entry_ids<'a>(object: &'a Value, list: &str, id_field: &str) -> Vec<&'a str> {
    let Some(Value::Array(entries)) = object.pointer(list) else {
        return Vec::new();
    };
    entries
        .iter()
        .filter_map(|entry| entry.pointer(id_field)?.as_str())
        .collect()
}

fn has_duplicate(ids: &[&str]) -> bool {
    BTreeSet::from_iter(ids).len() < ids.len()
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
            // Sometimes also change or delete an object of any kind, or restore an original one.
            if random.random_bool(0.3) {
                mutate(&mut harness, &originals, random).await;
            }
        }
        found.append(&mut harness.violations);
    }
    found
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
    // Settle the new objects, and settle again two days later, so that timeouts and TTLs expire.
    for seconds in [0, 2 * DAY] {
        for key in harness.keys() {
            add_foreign_entries(&harness, &key).await;
        }
        harness.advance(seconds);
        harness.settle().await;
    }
    // Mark every object as terminating, so that the controllers clean up.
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

/// Makes a change that a user or a node would make.
async fn make_random_change(harness: &Harness, random: &mut StdRng) {
    // Pods are listed three times, so that they change more often.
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
    let value = random.random_range(0..4_usize);
    let field = random.random_range(0..3);
    let change = |object: &mut Value| match kind {
        "pods" | "nodes" => change_status(object, value),
        _ => change_spec(object, kind, field, value),
    };
    harness.edit(key, change).await;
}

/// Changes the status as a node would. `outcome` selects one of four.
fn change_status(object: &mut Value, outcome: usize) {
    let (phase, ready) = match outcome {
        0 | 1 => ("Running", "True"),
        2 => ("Succeeded", "False"),
        _ => ("Failed", "False"),
    };
    object["status"]["phase"] = phase.into();
    object["status"]["conditions"] =
        json!([{"type": "Ready", "status": ready, "lastTransitionTime": NOW}]);
}

/// Changes a workload as a user would. `field` selects one of three fields, and `value` is below 4.
fn change_spec(object: &mut Value, kind: &str, field: i32, value: usize) {
    let generation = object["metadata"]["generation"].as_i64().unwrap_or(0);
    object["metadata"]["generation"] = (generation + 1).into();
    let spec = &mut object["spec"];
    match (kind, field) {
        ("cronjobs", _) => spec["schedule"] = "* * * * *".into(),
        ("jobs", 0) => spec["suspend"] = (value < 2).into(),
        ("jobs", 1) => spec["activeDeadlineSeconds"] = 90.into(),
        ("jobs", _) => spec["ttlSecondsAfterFinished"] = 90.into(),
        (_, 0) => spec["replicas"] = value.into(),
        (_, 1) => spec["minReadySeconds"] = 30.into(),
        _ => spec["template"]["metadata"]["annotations"] = json!({"version": value.to_string()}),
    }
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
