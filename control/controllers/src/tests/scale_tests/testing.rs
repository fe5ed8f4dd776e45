//! Runs all controllers step by step on one thread, on a clock that only the test advances, and
//! counts what they read.
//!
//! A *wake* is a controller's event handler, which maps a changed object to the keys to reconcile.
//! A reconcile returns a `Plan`, which has:
//!
//! - the writes to make;
//! - optionally a *requeue*, the time at which to reconcile again (`again_at`);
//! - named *timers*, which measure how long the controller has waited for something
//!   (`running_timers`). The next reconcile gets their times in `Outcomes::timer_elapsed`.
//!
//! A test changes objects (`put`, `edit`, `delete`), and then calls [`Harness::settle`], which
//! repeats two steps:
//!
//! 1. `dispatch` passes the store's changes to the wakes, and adds their keys to `woken`.
//! 2. `reconcile_and_apply` reconciles one woken key, checks the property that the test has set in
//!    [`Harness::rule`], and applies the writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Key, KeyRange, ObjectName, Revision, kinds, time};
use caravel_store::{Change, Expect, Snapshot, Store, Txn, visits};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use serde_json::Value;

use crate::engine::controller::Changed;
use crate::engine::writes::action::flattened;
use crate::fake::FakeExecutor;
use crate::identity::account_token::Signer;
use crate::settings::LoadBalancer;
use crate::testing::{cluster, now as test_start};
use crate::{
    Action, CONTROLLERS, Cluster, Controller, Executor, Outcomes, Plan, ReconcileContext, Settings,
};

/// The limit on the rounds in [`Harness::settle`]. The fake store has no defaults or validation, so
/// an object that a test has damaged may keep a controller busy for ever.
const MAX_ROUNDS: usize = 25;

/// A key counts as requeued soon if its requeue is due within this many seconds.
const SOON_SECONDS: i64 = 60;

/// One key of one controller.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct WorkItem {
    /// The controller's index in `CONTROLLERS`.
    controller: usize,
    key: ObjectName,
}

impl WorkItem {
    fn controller_name(&self) -> &'static str {
        CONTROLLERS[self.controller].name
    }
}

pub struct Harness {
    store: Store,
    executor: Arc<FakeExecutor>,
    pub settings: Settings,
    /// Seconds since the start.
    elapsed: i64,
    /// The snapshot up to which changes have been passed to the wakes.
    dispatched: Snapshot,
    /// The keys that wait to be reconciled.
    woken: BTreeSet<WorkItem>,
    /// Every key that was ever reconciled. The value says whether a requeue or a retry would
    /// reconcile the key soon, without a wake.
    reconciled: BTreeMap<WorkItem, bool>,
    /// Whether the keys of a round are all planned on one snapshot, as concurrent workers may.
    pub plans_concurrently: bool,
    /// For each controller, the most stored objects and index entries that one wake or reconcile
    /// read.
    pub peak_visits: BTreeMap<&'static str, u64>,
    /// The rule that every reconcile is checked against.
    pub rule: Option<Rule>,
    /// The violations of `rule`, each with the first plan that showed it.
    pub violations: BTreeMap<String, String>,
    /// The controllers that have planned a write.
    pub writers: BTreeSet<&'static str>,
}

impl Harness {
    pub async fn new() -> Self {
        let no_objects: [&str; 0] = [];
        let (store, executor) = cluster(&no_objects).await;
        Harness {
            dispatched: store.snapshot(),
            store,
            executor,
            settings: Settings {
                root_ca: "CA".to_owned(),
                signer: Some(Signer(Arc::new(|_| Some("token".to_owned())))),
                ingress: true,
                load_balancer: Some(LoadBalancer {
                    pools: Vec::new(),
                    api_address: None,
                    reserved_ports: Vec::new(),
                    node_ports: 30000..=32767,
                }),
                ..Settings::default()
            },
            woken: BTreeSet::new(),
            reconciled: BTreeMap::new(),
            plans_concurrently: false,
            peak_visits: BTreeMap::new(),
            rule: None,
            violations: BTreeMap::new(),
            writers: BTreeSet::new(),
            elapsed: 0,
        }
    }

    pub fn keys(&self) -> Vec<Key> {
        let snapshot = self.store.snapshot();
        snapshot
            .list(&KeyRange::all())
            .map(|entry| entry.key.clone())
            .collect()
    }

    pub fn stored(&self, key: &Key) -> Option<Value> {
        let entry = self.store.snapshot().entry(key)?;
        Some(serde_json::from_slice(&entry.json).unwrap())
    }

    pub async fn put(&self, object: &Value) {
        self.executor.put(object).await.unwrap();
    }

    /// Replaces the stored object with `object`, by deleting it and creating it again.
    pub async fn restore(&mut self, object: &Value) {
        self.delete(&key_of(object)).await;
        self.dispatch();
        self.put(object).await;
    }

    pub async fn edit(&self, key: &Key, change: impl FnOnce(&mut Value)) {
        if let Some(mut object) = self.stored(key) {
            // An object that a test made undecodable has a string as its status.
            if object["status"].is_string() {
                object["status"] = serde_json::json!({});
            }
            change(&mut object);
            self.put(&object).await;
        }
    }

    pub async fn delete(&self, key: &Key) {
        let delete = Change::Delete {
            key: key.clone(),
            expect: Expect::Any,
        };
        self.store.commit(Txn::new().with(delete)).await.unwrap();
    }

    pub fn has_reconciled(&self, name: &str) -> bool {
        self.reconciled
            .keys()
            .any(|item| item.controller_name() == name)
    }

    /// Advances the clock and wakes every key. Every timer then counts as having run since the
    /// start of the test.
    pub fn advance(&mut self, seconds: i64) {
        self.elapsed += seconds;
        self.woken.extend(self.reconciled.keys().cloned());
    }

    /// Reconciles woken keys in a random order, until one of them writes.
    pub async fn step(&mut self, random: &mut StdRng) {
        self.dispatch();
        let cluster = Cluster::from(self.store.snapshot());
        // The two revisions differ as soon as a reconcile has written.
        while self.dispatched.revision() == cluster.revision()
            && let Some(item) = self.woken.iter().choose(random).cloned()
        {
            self.woken.remove(&item);
            self.reconcile_and_apply(&cluster, item).await;
        }
    }

    /// Reconciles the woken keys until none is left, or for at most [`MAX_ROUNDS`] rounds.
    pub async fn settle(&mut self) {
        self.dispatch();
        for _ in 0..MAX_ROUNDS {
            if self.plans_concurrently {
                let cluster = Cluster::from(self.store.snapshot());
                for item in std::mem::take(&mut self.woken) {
                    self.reconcile_and_apply(&cluster, item).await;
                }
                continue;
            }
            for item in self.woken.clone() {
                self.woken.remove(&item);
                self.reconcile_and_apply(&Cluster::from(self.store.snapshot()), item)
                    .await;
            }
        }
    }

    /// Finds changes that a controller has missed: keys that still need a write, although nothing
    /// would reconcile them again. Returns their controllers' names and plans, and wakes the keys.
    pub fn plans_without_a_wake(&mut self) -> Vec<(&'static str, String)> {
        let cluster = Cluster::from(self.store.snapshot());
        let mut plans = Vec::new();
        for (item, is_requeued_soon) in self.reconciled.clone() {
            if is_requeued_soon || self.woken.contains(&item) {
                continue;
            }
            let actions = self
                .plan_for(&cluster, &item)
                .map(writes)
                .unwrap_or_default();
            if !actions.is_empty() {
                plans.push((
                    item.controller_name(),
                    format!("{}: {}", item.key, Plan::of(actions)),
                ));
                self.woken.insert(item);
            }
        }
        plans
    }

    fn reconcile_of<'a>(&'a self, cluster: &'a Cluster, item: &'a WorkItem) -> Reconcile<'a> {
        Reconcile {
            cluster,
            snapshot: self.store.snapshot(),
            elapsed: self.elapsed,
            controller: &CONTROLLERS[item.controller],
            key: &item.key,
            settings: &self.settings,
        }
    }

    fn plan_for(&self, cluster: &Cluster, item: &WorkItem) -> Option<Plan> {
        self.reconcile_of(cluster, item).plan()
    }

    fn check_rule(&mut self, cluster: &Cluster, item: &WorkItem) {
        let Some(rule) = self.rule else { return };
        for violation in rule(&self.reconcile_of(cluster, item)) {
            let plan = self.plan_for(cluster, item).unwrap_or_default();
            let violation = format!("{}: {violation}", item.controller_name());
            self.violations
                .entry(violation)
                .or_insert(format!("{}: {plan}", item.key));
        }
    }

    /// Reconciles one key, applies the plan's writes, and passes the resulting changes to the
    /// wakes.
    async fn reconcile_and_apply(&mut self, cluster: &Cluster, item: WorkItem) {
        self.check_rule(cluster, &item);
        let revision_before_writes = self.store.snapshot().revision();
        let (plan, visited) = count_visits(|| self.plan_for(cluster, &item));
        self.record_visits(item.controller, visited);
        let soon = time::after(test_start(), self.elapsed + SOON_SECONDS);
        // A real controller reconciles a key again without a wake if the reconcile fails, if its
        // requeue is due, or if a write is refused. `plans_without_a_wake` skips such keys.
        let mut is_requeued_soon = plan
            .as_ref()
            .is_none_or(|plan| plan.again_at.is_some_and(|at| at <= soon));
        let leader_epoch = self.store.leadership().borrow().unwrap();
        let actions = plan.map(writes).unwrap_or_default();
        let has_writes = !actions.is_empty();
        if has_writes {
            self.writers.insert(item.controller_name());
        }
        for action in actions {
            let action = with_generated_name(action.built(), self.store.snapshot().revision());
            if self
                .executor
                .apply(leader_epoch, "test", action)
                .await
                .is_err()
            {
                is_requeued_soon = true;
                // If the plan was made from an outdated snapshot, retry it in the next round.
                if revision_before_writes != cluster.revision() {
                    self.woken.insert(item.clone());
                }
                break;
            }
        }
        // A write outside the store, such as one to a node's disk, changes no object, so the next
        // reconcile plans it again. That is not a missed change.
        if has_writes && self.store.snapshot().revision() == revision_before_writes {
            is_requeued_soon = true;
        }
        self.reconciled.insert(item, is_requeued_soon);
        self.dispatch();
    }

    fn record_visits(&mut self, index: usize, visited: u64) {
        let peak = self.peak_visits.entry(CONTROLLERS[index].name).or_default();
        *peak = visited.max(*peak);
    }

    /// Passes the changes since the last call to the wakes of all controllers.
    fn dispatch(&mut self) {
        let after = self.store.snapshot();
        if after.revision() == self.dispatched.revision() {
            return;
        }
        let before = std::mem::replace(&mut self.dispatched, after.clone());
        let cluster = Cluster::from(after.clone());
        for (old, new) in after.changes_since(&before) {
            let written = |entry, previous| Changed {
                entry,
                previous,
                deleted: false,
                cluster: &cluster,
            };
            let deleted = |entry| Changed {
                entry,
                previous: Some(entry),
                deleted: true,
                cluster: &cluster,
            };
            match (&old, &new) {
                // The object was deleted and created again.
                (Some(old), Some(new)) if old.meta.uid != new.meta.uid => {
                    self.run_wakes(&deleted(old));
                    self.run_wakes(&written(new, None));
                }
                (_, Some(new)) => self.run_wakes(&written(new, old.as_ref())),
                (Some(old), None) => self.run_wakes(&deleted(old)),
                (None, None) => {}
            }
        }
    }

    fn run_wakes(&mut self, changed: &Changed<'_>) {
        let (cluster, entry) = (changed.cluster, changed.entry);
        for (index, controller) in CONTROLLERS.iter().enumerate() {
            for wake in controller.wakes.iter().filter(|wake| wake.applies(cluster)) {
                if (wake.kind)().is_none_or(|kind| kind.prefix(None).contains(&entry.key)) {
                    let (keys, visited) = count_visits(|| (wake.keys)(changed));
                    // A wake that returns many keys is as expensive as one that reads many entries.
                    self.record_visits(index, visited.max(keys.len() as u64));
                    self.woken.extend(keys.into_iter().map(|key| WorkItem {
                        controller: index,
                        key,
                    }));
                }
            }
        }
    }
}

/// A property that a test checks for every reconcile. The function returns the violations.
pub type Rule = fn(&Reconcile<'_>) -> Vec<String>;

/// The inputs of one reconcile. A rule computes the plan from them as often as it needs, also for a
/// later time or an altered cluster.
pub struct Reconcile<'a> {
    pub cluster: &'a Cluster,
    /// All stored objects, which a `Cluster` does not list.
    pub snapshot: Snapshot,
    /// Seconds since the start of the test.
    pub elapsed: i64,
    controller: &'static Controller,
    pub key: &'a ObjectName,
    settings: &'a Settings,
}

impl Reconcile<'_> {
    pub fn with_cluster<'a>(&'a self, cluster: &'a Cluster) -> Reconcile<'a> {
        Reconcile {
            cluster,
            snapshot: self.snapshot.clone(),
            ..*self
        }
    }

    /// Returns the controller's plan, or `None` if the reconcile fails.
    pub fn plan(&self) -> Option<Plan> {
        self.plan_after(0, &Outcomes::default())
    }

    /// Returns the plan that the controller would make `delay` seconds later, if no object changed
    /// meanwhile. `previous` has the refused writes, counters and timers of the key's last plan.
    pub fn plan_after(&self, delay: i64, previous: &Outcomes) -> Option<Plan> {
        let mut previous = previous.clone();
        if self.elapsed > 0 {
            // The harness keeps no timers between reconciles. Instead, every timer counts as having
            // run since the start of the test. An extra reconcile finds the timers' names.
            let extra_plan = self.call_controller(self.elapsed, &Outcomes::default())?;
            let since_start = Duration::from_secs(self.elapsed.unsigned_abs());
            for timer in extra_plan.running_timers {
                *previous.timer_elapsed.entry(timer).or_default() += since_start;
            }
        }
        self.call_controller(self.elapsed + delay, &previous)
    }

    fn call_controller(&self, seconds_since_start: i64, previous: &Outcomes) -> Option<Plan> {
        let context = ReconcileContext {
            last: previous,
            now: time::after(test_start(), seconds_since_start),
            settings: self.settings,
            // This server has been the leader since the start, and saw every revision at that time.
            leader_since: test_start(),
            first_seen: &|_| test_start(),
        };
        (self.controller.reconcile)(self.cluster, self.key, &context).ok()
    }
}

pub fn key_of(object: &Value) -> Key {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let resource_type =
        kinds::by_api_version(&text(&object["apiVersion"]), &text(&object["kind"])).unwrap();
    let metadata = &object["metadata"];
    resource_type.key(&text(&metadata["namespace"]), &text(&metadata["name"]))
}

/// The plan's actions, except those that emit Events.
pub fn writes(plan: Plan) -> Vec<Action> {
    let actions = flattened(plan.actions).into_iter();
    actions
        .filter(|action| !matches!(action, Action::Emit(_)))
        .collect()
}

/// Resolves `generateName` with the store's revision instead of a random suffix, so that a seed
/// always gives the same run.
fn with_generated_name(mut action: Action, revision: Revision) -> Action {
    if let Action::Create { object, .. } = &mut action
        && object.name().is_none()
    {
        let base = object.generate_name().unwrap();
        object.set_name(format!("{base}r{revision}"));
    }
    action
}

/// Calls `run`, and also returns the number of stored objects and index entries that it read.
fn count_visits<T>(run: impl FnOnce() -> T) -> (T, u64) {
    let before = visits();
    let result = run();
    (result, visits() - before)
}
