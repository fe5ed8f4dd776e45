//! One controller's loop, which takes keys from its queue, reconciles them and executes their
//! plans. A key is the namespace and name of an object, and a plan is the list of writes that a
//! reconcile returns.
//!
//! - A *batch* reconciles keys one after another on a blocking thread. A batch that runs longer
//!   than `BATCH_TIME` takes no further key, and another batch starts concurrently.
//! - A key is *busy* while the queue will not hand it out again. A plan with writes is executed in
//!   a task of its own. Its key stays busy until the writes are visible in a snapshot of the store,
//!   so that the next reconcile does not repeat them.
//! - A *turn* is one of a few permits to hold large objects in memory, each for a limited time. A
//!   reconcile and its plan hold several copies of their object, so the key of a large object
//!   leaves its batch and waits for a turn.
//!
//! ```text
//! a batch takes a, b and c
//!   a: the plan is empty     -> done at once
//!   b: the plan has writes   -> a task applies them, waits until they are visible, and then b is done
//!   c: the object is large   -> a task waits for a turn, and reconciles c then
//! ```

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectName, Revision, clock};
use caravel_exporter::QueueMetric;
use caravel_host::memory::{Turn, large_object_turn};
use caravel_supervisor::{Busy as StallGuard, busy as stall_guard};
use futures::FutureExt as _;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use crate::cluster::Cluster;
use crate::engine::controller::Controller;
use crate::engine::leadership::Leadership;
use crate::engine::metrics;
use crate::engine::queue::Queue;
use crate::engine::wakes::Inbox;
use crate::engine::writes::action::{Action, Plan};
use crate::engine::writes::execution::{Executed, Execution};
use crate::engine::writes::outcomes::Outcomes;

/// How long to wait for a plan's writes to appear in this replica's snapshot.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// The requeue delay after a plan stopped because an update returned 404. Without a delay, a
/// webhook that always returns 404 would cause a hot loop.
const REPLAN_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of keys in a batch.
const MAX_BATCH_KEYS: usize = 256;
/// The time after which a batch takes no further key.
const BATCH_TIME: Duration = Duration::from_millis(10);
/// How long a plan may hold a turn. The plan then stops, and its key is reconciled again.
const MAX_TURN_TIME: Duration = Duration::from_secs(1);
/// How often the ages of running reconciles are published as metrics.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// The state that is kept for a key from one reconcile to the next.
#[derive(Default)]
struct Carryover {
    /// The writes of the previous plan that were refused, and the plan's attempt counters.
    outcomes: Outcomes,
    /// When each of the previous plan's `running_timers` started.
    timer_starts: BTreeMap<String, Instant>,
}

impl Carryover {
    fn is_empty(&self) -> bool {
        self.outcomes == Outcomes::default() && self.timer_starts.is_empty()
    }

    fn outcomes(&self, now: Instant) -> Outcomes {
        let timers = self.timer_starts.iter();
        Outcomes {
            timer_elapsed: timers
                .map(|(timer, since)| (timer.clone(), now.saturating_duration_since(*since)))
                .collect(),
            ..self.outcomes.clone()
        }
    }
}

/// A key that was taken from the queue.
struct TakenKey {
    key: ObjectName,
    last: Carryover,
    began: Instant,
}

/// A reconciled key and its plan, which has not been executed yet.
struct Planned {
    taken: TakenKey,
    plan: Plan,
    /// When the plan wants its key to be requeued.
    requeue_at: Option<Instant>,
    /// The revision of the snapshot that was reconciled.
    revision: Revision,
    /// The labels of the Job sync metrics. `None` unless the key is an unfinished Job.
    job_sync: Option<[&'static str; 2]>,
    turn: Option<Turn>,
}

#[derive(Default)]
struct State {
    queue: Queue,
    last: BTreeMap<ObjectName, Carryover>,
    /// The plans for which the loop has yet to spawn a task. Their keys are busy, which bounds their number.
    planned: Vec<Planned>,
    /// The keys of large objects for which the loop has yet to spawn a task. They are busy too.
    large: Vec<TakenKey>,
}

pub(super) struct Reconciler {
    controller: &'static Controller,
    /// The store, the executor and the settings that all controllers share while this server is the
    /// leader.
    leader: Arc<Leadership>,
    metric: QueueMetric,
    state: Mutex<State>,
}

impl Reconciler {
    pub fn new(controller: &'static Controller, leader: Arc<Leadership>) -> Arc<Self> {
        Arc::new(Reconciler {
            controller,
            metric: leader.settings.queues.of(controller.name),
            leader,
            state: Mutex::default(),
        })
    }

    pub async fn run(self: Arc<Self>, inbox: Arc<Inbox>) -> Result<Infallible, JoinError> {
        let mut batches = JoinSet::new();
        let mut writes = JoinSet::new();
        let mut clock_jumped = self.leader.clock_jumped.subscribe();
        // No further batch starts before this time, because until then the newest batch still takes
        // keys from the queue.
        let mut next_batch = Instant::now();
        loop {
            let now = Instant::now();
            if now >= next_batch
                && let Some(first) = self.take(|_| true)
            {
                batches.spawn(self.clone().offload_batch(first, stall_guard()));
                next_batch = now + BATCH_TIME;
            }
            let due = {
                let mut state = self.state.lock();
                for planned in state.planned.drain(..) {
                    writes.spawn(self.clone().execute(planned));
                }
                for taken in state.large.drain(..) {
                    writes.spawn(self.clone().reconcile_in_turn(taken));
                }
                // Enqueue the delayed keys that are due.
                state.queue.wake(now);
                state.queue.publish_metrics(&self.metric);
                // Wake up periodically while a batch runs. Even if the batch is stuck on one key,
                // the plans and timers of its earlier keys must be handled.
                let check = if next_batch > now {
                    next_batch
                } else {
                    now + BATCH_TIME
                };
                [
                    state.queue.mark_stalled(now),
                    state.queue.next_due(),
                    (!batches.is_empty()).then_some(check),
                    (!writes.is_empty()).then_some(now + METRICS_INTERVAL),
                ]
                .into_iter()
                .flatten()
                .min()
            };
            tokio::select! {
                keys = inbox.take() => {
                    let queue = &mut self.state.lock().queue;
                    queue.wake(Instant::now());
                    keys.into_iter().for_each(|key| queue.add(key));
                }
                Some(ended) = batches.join_next() => {
                    ended?;
                    next_batch = now;
                }
                Some(ended) = writes.join_next() => ended?,
                Ok(()) = clock_jumped.changed() => self.state.lock().queue.wake_all(),
                () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
            }
        }
    }

    /// Takes the next key from the queue, if `accepts` returns true for its namespace.
    fn take(&self, accepts: impl FnOnce(&str) -> bool) -> Option<TakenKey> {
        let mut state = self.state.lock();
        let began = Instant::now();
        state.queue.wake(began);
        let key = state.queue.take_if(self.controller.workers, accepts)?;
        self.metric.waited(state.queue.last_wait());
        let last = state.last.remove(&key).unwrap_or_default();
        Some(TakenKey { key, last, began })
    }

    /// Runs a batch on a blocking thread. The supervisor reports a stall if `_stall_guard` is held
    /// for too long. The guard is not held during the writes, because waiting for webhooks or a
    /// quorum is not a stall.
    async fn offload_batch(self: Arc<Self>, first: TakenKey, _stall_guard: StallGuard) {
        let leader = self.leader.clone();
        let namespace = first.key.namespace.clone();
        let ended = leader
            .offload
            .run(&namespace, move || self.batch(first))
            .await;
        // Panics in reconciles are caught. Any other panic would leave a key busy for ever, so it
        // is propagated, which restarts the controllers.
        assert!(ended.is_ok(), "a batch of reconciles panicked");
    }

    /// Reconciles `first`, and then further keys until the batch's time is up. Threads are shared
    /// fairly among namespaces, and this thread was granted to the namespace of `first`. A key of
    /// another namespace may therefore join only if its namespace has had no slow reconcile
    /// recently.
    fn batch(&self, first: TakenKey) {
        let until = Instant::now() + BATCH_TIME;
        let own = first.key.namespace.clone();
        let may_join = |namespace: &str| {
            Instant::now() < until
                && (namespace == own || !self.leader.slow_namespaces.lock().contains_key(namespace))
        };
        self.reconcile(first, None);
        for next in std::iter::from_fn(|| self.take(may_join)).take(MAX_BATCH_KEYS - 1) {
            self.reconcile(next, None);
        }
    }

    async fn reconcile_in_turn(self: Arc<Self>, taken: TakenKey) {
        let leader = self.leader.clone();
        let namespace = taken.key.namespace.clone();
        let turn = large_object_turn("controllers", &namespace).await;
        let _stall_guard = stall_guard();
        let reconcile = move || self.reconcile(taken, Some(turn));
        let ended = leader.offload.run(&namespace, reconcile).await;
        assert!(ended.is_ok(), "a reconcile panicked outside its controller");
    }

    /// Reconciles one key on the newest snapshot, and queues its plan for execution.
    fn reconcile(&self, taken: TakenKey, turn: Option<Turn>) {
        let TakenKey { key, last, began } = &taken;
        let cluster = Cluster::from(self.leader.store.snapshot());
        if turn.is_none() && self.controller.has_large_object(&cluster, key) {
            return self.state.lock().large.push(taken);
        }
        // There is no plan if the controller's reconcile function fails or panics.
        let Some(plan) = self
            .leader
            .decide(self.controller, &cluster, key, &last.outcomes(*began))
        else {
            return self.release(taken, false, None);
        };
        let is_job = self.controller.name == crate::batch::job::CONTROLLER.name;
        let job_sync =
            is_job.then(|| metrics::job_sync(&self.leader.store.snapshot(), key, &plan.actions));
        let planned = Planned {
            requeue_at: plan.again_at.map(instant),
            revision: cluster.revision(),
            job_sync: job_sync.flatten(),
            taken,
            plan,
            turn,
        };
        if planned.plan.actions.is_empty() {
            self.finish(planned, Executed::default());
        } else {
            self.state.lock().planned.push(planned);
        }
    }

    /// Executes a plan. A panic fails only the plan's key, which is retried with back-off.
    async fn execute(self: Arc<Self>, mut planned: Planned) {
        let actions = std::mem::take(&mut planned.plan.actions);
        let writing = self.write(actions, planned.turn.take(), &planned.taken.key.namespace);
        if let Ok(done) = AssertUnwindSafe(writing).catch_unwind().await {
            return self.finish(planned, done);
        }
        tracing::error!(controller = self.controller.name, key = %planned.taken.key, "executing a plan panicked; this is a bug");
        self.leader.settings.metrics.progress.record_panic();
        // The next reconcile must see whatever was written before the panic.
        self.leader.store.await_undecided_writes().await;
        planned.taken.last = Carryover::default();
        self.release(planned.taken, false, None);
    }

    /// Executes a plan's actions, and waits until their results are visible in this server's store.
    async fn write(&self, actions: Vec<Action>, turn: Option<Turn>, namespace: &str) -> Executed {
        let leader = &self.leader;
        let execution = Execution {
            executor: &*leader.executor,
            epoch: leader.epoch,
            identity: self.controller.identity,
            events: &leader.events,
        };
        let done = if turn.is_none() && actions.iter().any(Action::is_large) {
            let turn = async {
                let turn = large_object_turn("controllers", namespace).await;
                (turn, Instant::now() + MAX_TURN_TIME)
            };
            execution.plan_in_turn(actions, turn).await
        } else {
            let turn_ends = turn.as_ref().map(|_| Instant::now() + MAX_TURN_TIME);
            execution.plan(actions, turn_ends).await
        };
        drop(turn);
        if done.has_timed_out {
            // A write that timed out may still be committed, and the next reconcile must see it.
            leader.store.await_undecided_writes().await;
        }
        let _ = leader
            .store
            .at_least(done.revision, Instant::now() + VISIBILITY_TIMEOUT)
            .await;
        done
    }

    /// Stores an executed plan's outcomes for the key's next reconcile, and releases the key.
    fn finish(&self, planned: Planned, done: Executed) {
        let Planned {
            mut taken,
            plan,
            requeue_at,
            revision,
            job_sync,
            ..
        } = planned;
        let refused = &done.outcomes.refused;
        let success = refused.is_empty();
        if let Some(labels) = job_sync {
            self.leader
                .settings
                .metrics
                .job_synced(labels, success, taken.began.elapsed());
        }
        // If the plan wrote something and failed only with conflicts, the back-off is reset.
        // Conflicts are common for a key that owns many objects, and must not slow down its
        // progress.
        if done.revision > revision && refused.iter().all(|(_, error)| error.is_conflict()) {
            self.state.lock().queue.forget(&taken.key);
        }
        taken
            .last
            .timer_starts
            .retain(|timer, _| plan.running_timers.contains(timer));
        for timer in plan.running_timers {
            taken.last.timer_starts.entry(timer).or_insert(taken.began);
        }
        taken.last.outcomes = Outcomes {
            counters: plan.counters,
            ..done.outcomes
        };
        // Requeue a plan that stopped early: at once if its turn expired, and after a delay if an
        // object to update had been deleted.
        let replan = if done.is_interrupted {
            Some(Instant::now())
        } else {
            done.was_target_deleted
                .then(|| Instant::now() + REPLAN_AFTER)
        };
        self.release(taken, success, requeue_at.into_iter().chain(replan).min());
    }

    /// Reports to the queue that the key is no longer busy.
    fn release(
        &self,
        TakenKey { key, last, began }: TakenKey,
        success: bool,
        requeue_at: Option<Instant>,
    ) {
        self.metric.worked(began.elapsed());
        self.leader.settings.metrics.progress.record_run();
        let mut state = self.state.lock();
        state.queue.done(&key, success, requeue_at, Instant::now());
        if !last.is_empty() {
            state.last.insert(key, last);
        }
    }
}

/// Converts a wall-clock time to a monotonic one. A time in the past becomes now.
fn instant(at: Timestamp) -> Instant {
    let wait = at.as_millisecond() - clock::now().as_millisecond();
    Instant::now() + Duration::from_millis(u64::try_from(wait).unwrap_or_default())
}

#[cfg(test)]
mod tests;
