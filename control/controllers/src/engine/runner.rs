//! Runs every controller on the leader, under its epoch: takes a key from the work queue, reconciles it against a snapshot,
//! executes the plan, and waits until its own writes are visible before that key is reconciled again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectName, clock, time};
use caravel_store::{Epoch, Store, Undecodable};
use caravel_supervisor::{Busy, TaskEnded, Tasks, busy};
use futures::FutureExt as _;
use jiff::Timestamp;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

use crate::CONTROLLERS;
use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext};
use crate::engine::events::EventRecord;
use crate::engine::execution::Execution;
use crate::engine::executor::Executor;
use crate::engine::metrics::{self, MeteredExecutor};
use crate::engine::offload::{Offload, Panicked};
use crate::engine::outcomes::Outcomes;
use crate::engine::queue::Queue;
use crate::engine::recorder;
use crate::engine::revision_clock::RevisionClock;
use crate::engine::wakes::{Inbox, Wakes};
use crate::settings::Settings;

/// How long to wait until this replica shows what it wrote.
const SHOWN_WITHIN: Duration = Duration::from_secs(10);
/// The delay after a plan that ended at a deleted object. Not zero, since a webhook can answer 404 for ever.
const REPLAN_AFTER: Duration = Duration::from_secs(1);
/// How often to check whether nodes can write at all.
const LISTEN: Duration = Duration::from_secs(1);

struct Leadership {
    store: Store,
    executor: Arc<dyn Executor>,
    settings: Settings,
    epoch: Epoch,
    since: Timestamp,
    sightings: RevisionClock,
    offload: Offload,
    events: mpsc::Sender<EventRecord>,
    /// Signals that the clock was set, which moves every time that a key waits for.
    clock_set: watch::Sender<()>,
}

/// Runs every controller for one leadership. It returns only if one of its loops has failed.
pub async fn run(
    store: Store,
    executor: Arc<dyn Executor>,
    settings: Settings,
    epoch: Epoch,
) -> TaskEnded {
    run_controllers(CONTROLLERS, store, executor, settings, epoch).await
}

/// As [`run`], with another list of controllers (a test's).
pub async fn run_controllers(
    controllers: &'static [Controller],
    store: Store,
    executor: Arc<dyn Executor>,
    settings: Settings,
    epoch: Epoch,
) -> TaskEnded {
    tracing::info!(
        ?epoch,
        controllers = controllers.len(),
        "this server leads: starting the controllers"
    );
    let mut tasks = Tasks::default();
    let leader = Arc::new(Leadership {
        store: store.clone(),
        events: recorder::start(&mut tasks, &store, executor.clone(), epoch),
        executor: Arc::new(MeteredExecutor {
            inner: executor,
            store: store.clone(),
            metrics: settings.metrics.clone(),
        }),
        sightings: RevisionClock::new(settings.sight()),
        settings,
        epoch,
        since: time::now(),
        offload: Offload::new(),
        clock_set: watch::Sender::new(()),
    });
    tasks.spawn("revision-clock", listen(leader.clone()));
    tasks.spawn("wall-clock", watch_clock(leader.clone()));
    let mut wakes = Wakes::default();
    for controller in controllers {
        let inbox = wakes.subscribe(controller);
        tasks.spawn(controller.name, control(controller, leader.clone(), inbox));
    }
    tasks.spawn("wakes", wakes.follow(store));
    tasks.first_end().await
}

/// No node is silent while none can write: without a majority, or with full disks. Afterwards each has its whole time again.
async fn listen(leader: Arc<Leadership>) {
    loop {
        let now = Instant::now();
        if leader.store.takes_writes() {
            leader
                .sightings
                .note(leader.store.snapshot().revision(), now);
        } else {
            leader.sightings.forgive(now);
        }
        sleep(LISTEN).await;
    }
}

async fn watch_clock(leader: Arc<Leadership>) {
    loop {
        let before = clock::Reading::new(clock::system());
        sleep(LISTEN).await;
        if !clock::agree(before.now(), clock::system()) {
            leader.clock_set.send_replace(());
        }
    }
}

/// What is remembered of a key between two decisions on it.
#[derive(Default)]
struct Last {
    outcomes: Outcomes,
    /// Since when each thing is waited for.
    since: BTreeMap<String, Instant>,
}

impl Last {
    fn is_empty(&self) -> bool {
        self.outcomes == Outcomes::default() && self.since.is_empty()
    }

    fn outcomes(&self, now: Instant) -> Outcomes {
        let waited = self.since.iter();
        Outcomes {
            waited: waited
                .map(|(what, since)| (what.clone(), now.saturating_duration_since(*since)))
                .collect(),
            ..self.outcomes.clone()
        }
    }
}

/// The result of reconciling one key.
struct ReconcileResult {
    key: ObjectName,
    last: Last,
    success: bool,
    /// It wrote something before it lost a race. A key with many objects may do so often, and is not failing.
    progressed: bool,
    again: Option<Instant>,
    took: Duration,
}

impl ReconcileResult {
    fn failed(key: ObjectName, last: Last, began: Instant) -> Self {
        Self {
            key,
            last,
            success: false,
            progressed: false,
            again: None,
            took: began.elapsed(),
        }
    }
}

async fn control(
    controller: &'static Controller,
    leader: Arc<Leadership>,
    inbox: Arc<Inbox>,
) -> Result<Infallible, JoinError> {
    let mut queue = Queue::default();
    let metric = leader.settings.queues.of(controller.name);
    let mut last: BTreeMap<ObjectName, Last> = BTreeMap::new();
    let mut workers: JoinSet<ReconcileResult> = JoinSet::new();
    let mut clock_set = leader.clock_set.subscribe();

    loop {
        queue.wake(Instant::now());
        while let Some(key) = queue.take(controller.workers) {
            metric.waited(queue.last_wait());
            let last = last.remove(&key).unwrap_or_default();
            workers.spawn(work_guarded(controller, leader.clone(), key, last, busy()));
        }
        queue.tell(&metric);
        // The ages of running reconciles are metrics.
        let refresh = (!workers.is_empty()).then(|| Instant::now() + Duration::from_secs(1));
        let due = [queue.note_stalls(Instant::now()), queue.next_due(), refresh]
            .into_iter()
            .flatten()
            .min()
            .unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        tokio::select! {
            keys = inbox.take() => {
                queue.wake(Instant::now());
                keys.into_iter().for_each(|key| queue.add(key));
            }
            Some(worked) = workers.join_next(), if !workers.is_empty() => {
                let worked = worked?;
                metric.worked(worked.took);
                leader.settings.metrics.progress.record_run();
                if !worked.last.is_empty() {
                    last.insert(worked.key.clone(), worked.last);
                }
                if worked.progressed {
                    queue.forget(&worked.key);
                }
                queue.done(&worked.key, worked.success, worked.again, Instant::now());
            }
            Ok(()) = clock_set.changed() => queue.wake_all(),
            () = sleep_until(due) => {}
        }
    }
}

/// A panic while the plan is executed fails only its key, which is retried with back-off.
async fn work_guarded(
    controller: &'static Controller,
    leader: Arc<Leadership>,
    key: ObjectName,
    last: Last,
    round: Busy,
) -> ReconcileResult {
    let began = Instant::now();
    let work = work(controller, leader.clone(), key.clone(), last, round);
    if let Ok(result) = AssertUnwindSafe(work).catch_unwind().await {
        return result;
    }
    tracing::error!(controller = controller.name, %key, "executing a plan panicked; this is a bug");
    leader.settings.metrics.progress.record_panic();
    // The next decision must see what was written.
    let _ = leader.store.fresh_snapshot().await;
    ReconcileResult::failed(key, Last::default(), began)
}

async fn work(
    controller: &'static Controller,
    leader: Arc<Leadership>,
    key: ObjectName,
    mut last: Last,
    round: Busy,
) -> ReconcileResult {
    let began = Instant::now();
    let decision = {
        let (leader, key, outcomes) = (leader.clone(), key.clone(), last.outcomes(began));
        move || decide(controller, &leader, &key, &outcomes)
    };
    let before = leader.store.snapshot().revision();
    let plan = leader.offload.run(&key.namespace, decision).await.unwrap_or_else(|Panicked| {
        tracing::error!(controller = controller.name, %key, "the reconcile panicked; this is a bug");
        leader.settings.metrics.progress.record_panic();
        None
    });
    // Writes may wait for webhooks or a quorum, which is no stall.
    drop(round);
    let Some(plan) = plan else {
        return ReconcileResult::failed(key, last, began);
    };
    last.since.retain(|what, _| plan.waits.contains(what));
    for what in plan.waits {
        last.since.entry(what).or_insert(began);
    }
    let again = plan.again_at.map(instant);
    let carry_out = Execution {
        executor: &*leader.executor,
        epoch: leader.epoch,
        identity: controller.identity,
        events: &leader.events,
    };
    let is_job = controller.name == crate::batch::job::CONTROLLER.name;
    let job_sync = is_job.then(|| metrics::job_sync(&leader.store.snapshot(), &key, &plan.actions));
    let mut done = carry_out.plan(plan.actions).await;
    done.outcomes.tried = plan.tried;
    if done.unknown {
        // What may have happened must be seen before the next decision.
        let _ = leader.store.fresh_snapshot().await;
    }
    let _ = leader
        .store
        .at_least(done.revision, Instant::now() + SHOWN_WITHIN)
        .await;
    let replan = done.vanished.then(|| Instant::now() + REPLAN_AFTER);
    let again = again.into_iter().chain(replan).min();
    let success = done.outcomes.refused.is_empty();
    if let Some(labels) = job_sync.flatten() {
        leader
            .settings
            .metrics
            .job_synced(labels, success, began.elapsed());
    }
    let mut refusals = done.outcomes.refused.iter();
    let progressed = done.revision > before && refusals.all(|(_, error)| error.is_conflict());
    last.outcomes = done.outcomes;
    ReconcileResult {
        key,
        last,
        success,
        progressed,
        again,
        took: began.elapsed(),
    }
}

fn decide(
    controller: &Controller,
    leader: &Leadership,
    key: &ObjectName,
    last: &Outcomes,
) -> Option<crate::Plan> {
    let snapshot = Cluster::from(leader.store.snapshot());
    let (at, now) = (Instant::now(), time::now());
    leader.sightings.note(snapshot.revision(), at);
    let context = ReconcileContext {
        last,
        now,
        settings: &leader.settings,
        since: leader.since,
        seen: &|revision| {
            let age = leader.sightings.age(revision, at).as_secs();
            time::after(now, -i64::try_from(age).unwrap_or(i64::MAX))
        },
    };
    let log = |error: &Undecodable| tracing::error!(controller = controller.name, %key, %error, "cannot reconcile");
    (controller.reconcile)(&snapshot, key, &context)
        .inspect_err(log)
        .ok()
}

fn instant(at: Timestamp) -> Instant {
    let wait = at.as_millisecond() - clock::now().as_millisecond();
    Instant::now() + Duration::from_millis(u64::try_from(wait).unwrap_or_default())
}

#[cfg(test)]
mod tests;
