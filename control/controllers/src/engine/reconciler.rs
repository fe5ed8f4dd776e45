//! One controller's loop. It takes the keys of objects from the controller's queue, reconciles each
//! key to a plan, which is a list of writes, and executes the plan.
//!
//! Keys are reconciled in batches, one after another on a blocking thread. The queue does not hand
//! out a key again until the key's writes are visible in the store, so that the next reconcile does
//! not repeat them.
//!
//! A reconcile and its plan hold several copies of their object. A large object therefore first
//! waits for a [`Turn`], which is one of a few permits to hold large objects in memory.
//!
//! ```text
//! a batch takes a, b and c
//!   a: the plan is empty     -> done at once
//!   b: the plan has writes   -> a task applies them, and b is done once they are visible
//!   c: the object is large   -> a task waits for a turn, and reconciles c then
//! ```

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectName, Revision, clock};
use caravel_exporter::QueueMetric;
use caravel_exporter::warnings::Warning;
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
use crate::engine::queue::Queue;
use crate::engine::wakes::Inbox;
use crate::engine::writes::action::{Action, Plan};
use crate::engine::writes::execution::{Executed, Execution};
use crate::engine::writes::outcomes::Outcomes;
use crate::engine::{metrics, panics};

/// How long to wait for a plan's writes to appear in this replica's snapshot.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// A plan stops if one of its updates returns 404, which normally means that the object was
/// deleted. The key is reconciled again after this delay. Without the delay, a webhook that always
/// returns 404 would cause a hot loop.
const REPLAN_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of keys in a batch.
const MAX_BATCH_KEYS: usize = 256;
/// The time after which a batch takes no further key, and another batch may start concurrently.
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
    /// When each of the previous plan's `running_timers` started. A controller measures how long a
    /// state has lasted by listing the same timer name in consecutive plans.
    timer_starts: BTreeMap<String, Instant>,
    /// Names the key's object to `caravel doctor`, from a panic until a plan is executed again.
    panic_warning: Option<Warning>,
}

impl Carryover {
    fn is_empty(&self) -> bool {
        self.outcomes == Outcomes::default()
            && self.timer_starts.is_empty()
            && self.panic_warning.is_none()
    }

    /// Returns the outcomes, together with the time that each timer has run.
    fn outcomes_at(&self, now: Instant) -> Outcomes {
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
    carryover: Carryover,
    began: Instant,
}

/// A reconciled key and its plan, which has not been executed yet.
struct Planned {
    taken: TakenKey,
    plan: Plan,
    /// When the plan wants its key to be requeued.
    requeue_at: Option<Instant>,
    /// The revision of the snapshot that was reconciled.
    snapshot_revision: Revision,
    /// The labels of the Job sync metrics. `None` unless the key is an unfinished Job.
    job_sync: Option<[&'static str; 2]>,
    turn: Option<Turn>,
    /// Whether the plan may write an object that is slow to encode, and so must run off the async
    /// workers.
    is_offloaded: bool,
}

#[derive(Default)]
struct State {
    queue: Queue,
    carryovers: BTreeMap<ObjectName, Carryover>,
    /// The plans for which the loop has yet to spawn a task. Neither this list nor `large` can
    /// grow without bound, because the queue limits how many keys are taken at once.
    planned: Vec<Planned>,
    /// The keys of large objects for which the loop has yet to spawn a task.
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

    /// Runs the controller's loop. `inbox` delivers the keys of changed objects. A key passes
    /// through these methods:
    ///
    /// 1. `take_if` removes the key from the queue.
    /// 2. `reconcile` computes its plan, called by `batch` or, for a large object, by
    ///    `reconcile_in_turn`.
    /// 3. `execute` applies the plan's writes, if there are any.
    /// 4. `finish` stores the outcomes, and `release` tells the queue that the key is done.
    ///
    /// Only this loop spawns tasks. A batch leaves the work that needs a task in `State`, and the
    /// loop collects it there.
    pub async fn run(self: Arc<Self>, inbox: Arc<Inbox>) -> Result<Infallible, JoinError> {
        let mut batches = JoinSet::new();
        // Each of these tasks executes one plan, or reconciles one large object.
        let mut key_tasks = JoinSet::new();
        let mut clock_jumped = self.leader.clock_jumped.subscribe();
        // No further batch starts before this time, because until then the newest batch still takes
        // keys from the queue.
        let mut next_batch_at = Instant::now();
        loop {
            let now = Instant::now();
            if now >= next_batch_at
                && let Some(first) = self.take_any()
            {
                batches.spawn(self.clone().offload_batch(first, stall_guard()));
                next_batch_at = now + BATCH_TIME;
            }
            let wake_at = {
                let mut state = self.state.lock();
                self.spawn_key_tasks(&mut state, &mut key_tasks);
                // Enqueue the delayed keys that are due.
                state.queue.wake(now);
                state.queue.publish_metrics(&self.metric);
                // A key that has been busy for long, such as one that waits for a slow webhook, is
                // marked as stalled. The queue then allows one more key to be taken.
                let stall_check = state.queue.mark_stalled(now);
                let delayed_key_due = state.queue.next_due();
                // Wake up periodically while a batch runs. Even if the batch is stuck on one key,
                // the plans and timers of its earlier keys must be handled.
                let batch_check = if batches.is_empty() {
                    None
                } else if next_batch_at > now {
                    Some(next_batch_at)
                } else {
                    Some(now + BATCH_TIME)
                };
                let metrics_due = (!key_tasks.is_empty()).then_some(now + METRICS_INTERVAL);
                earliest([stall_check, delayed_key_due, batch_check, metrics_due])
            };
            tokio::select! {
                keys = inbox.take() => {
                    let queue = &mut self.state.lock().queue;
                    // Give the queue the current time, from which the new keys' wait is measured.
                    queue.wake(Instant::now());
                    keys.into_iter().for_each(|key| queue.add(key));
                }
                Some(ended) = batches.join_next() => {
                    ended?;
                    // A batch has ended, so the next one may start at once.
                    next_batch_at = now;
                }
                Some(ended) = key_tasks.join_next() => ended?,
                // Requeue delays were computed from the system clock, and are wrong after a jump.
                Ok(()) = clock_jumped.changed() => self.state.lock().queue.wake_all(Instant::now()),
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
            }
        }
    }

    /// Spawns a task for each plan and each large object that the batches have left in `state`.
    fn spawn_key_tasks(self: &Arc<Self>, state: &mut State, key_tasks: &mut JoinSet<()>) {
        for planned in state.planned.drain(..) {
            key_tasks.spawn(self.clone().execute(planned));
        }
        for taken in state.large.drain(..) {
            key_tasks.spawn(self.clone().reconcile_in_turn(taken));
        }
    }

    fn take_any(&self) -> Option<TakenKey> {
        self.take_if(|_namespace| true)
    }

    /// Takes the next key from the queue, if `accepts` returns true for its namespace.
    fn take_if(&self, accepts: impl FnOnce(&str) -> bool) -> Option<TakenKey> {
        let mut state = self.state.lock();
        let began = Instant::now();
        state.queue.wake(began);
        let key = state.queue.take_if(self.controller.workers, accepts)?;
        self.metric.waited(state.queue.last_wait());
        let carryover = state.carryovers.remove(&key).unwrap_or_default();
        Some(TakenKey {
            key,
            carryover,
            began,
        })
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
        // Panics in reconciles are caught. Any other panic would leave a key taken for ever, so it
        // is propagated, which restarts the controllers.
        assert!(ended.is_ok(), "a batch of reconciles panicked");
    }

    /// Reconciles `first`, and then further keys until the batch's time is up. Threads are shared
    /// fairly among namespaces, and this one was granted to the namespace of `first`. Keys of
    /// another namespace must not delay it, so they are not taken if their reconciles were slow
    /// recently.
    fn batch(&self, first: TakenKey) {
        let until = Instant::now() + BATCH_TIME;
        let first_namespace = first.key.namespace.clone();
        let is_slow = |namespace: &str| self.leader.slow_namespaces.lock().contains_key(namespace);
        let may_join = |namespace: &str| {
            Instant::now() < until && (namespace == first_namespace || !is_slow(namespace))
        };
        self.reconcile(first, None);
        for _ in 1..MAX_BATCH_KEYS {
            let Some(next) = self.take_if(may_join) else {
                break;
            };
            self.reconcile(next, None);
        }
    }

    /// Waits for a turn, and then reconciles the key of a large object.
    async fn reconcile_in_turn(self: Arc<Self>, taken: TakenKey) {
        let leader = self.leader.clone();
        let namespace = taken.key.namespace.clone();
        let turn = large_object_turn("controllers", &namespace).await;
        let _stall_guard = stall_guard();
        let reconcile = move || self.reconcile(taken, Some(turn));
        let ended = leader.offload.run(&namespace, reconcile).await;
        assert!(ended.is_ok(), "a reconcile panicked outside its controller");
    }

    /// Reconciles one key on the newest snapshot, and queues its plan for execution. A large object
    /// without a `turn` is put aside instead, for `reconcile_in_turn`.
    ///
    /// A panic in any of this fails only the key, which is retried with back-off.
    fn reconcile(&self, taken: TakenKey, turn: Option<Turn>) {
        let (key, began) = (taken.key.clone(), taken.began);
        if catch_unwind(AssertUnwindSafe(|| self.plan(taken, turn))).is_err() {
            self.release_panicked(key, began);
        }
    }

    fn plan(&self, taken: TakenKey, turn: Option<Turn>) {
        let TakenKey {
            key,
            carryover,
            began,
        } = &taken;
        let cluster = Cluster::from(self.leader.store.snapshot());
        if turn.is_none() && self.controller.has_large_object(&cluster, key) {
            self.state.lock().large.push(taken);
            return;
        }
        // There is no plan if the controller's reconcile function fails.
        let Some(plan) = self.leader.decide(
            self.controller,
            &cluster,
            key,
            &carryover.outcomes_at(*began),
        ) else {
            self.release_failed(taken);
            return;
        };
        let is_job = self.controller.name == crate::batch::job::CONTROLLER.name;
        let job_sync = if is_job {
            metrics::job_sync(&self.leader.store.snapshot(), key, &plan.actions)
        } else {
            None
        };
        let is_offloaded = !plan.actions.is_empty()
            && (plan.actions.iter().any(Action::is_offloaded)
                || self.controller.has_slow_object(&cluster, key));
        let planned = Planned {
            requeue_at: plan.again_at.map(to_monotonic),
            snapshot_revision: cluster.revision(),
            job_sync,
            taken,
            plan,
            turn,
            is_offloaded,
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
        let writing = if planned.is_offloaded {
            caravel_host::offload(writing).left_future()
        } else {
            writing.right_future()
        };
        if let Ok(executed) = AssertUnwindSafe(writing).catch_unwind().await {
            self.finish(planned, executed);
            return;
        }
        // The next reconcile must see whatever was written before the panic.
        self.leader.store.await_undecided_writes().await;
        self.release_panicked(planned.taken.key, planned.taken.began);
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
        let executed = if turn.is_none() && actions.iter().any(Action::is_large) {
            // The key's own object is small, but the plan writes a large one and needs a turn.
            let wait_for_turn = async {
                let turn = large_object_turn("controllers", namespace).await;
                (turn, Instant::now() + MAX_TURN_TIME)
            };
            execution.plan_in_turn(actions, wait_for_turn).await
        } else {
            // The plan needs no turn, or its reconcile already got one.
            let turn_ends = turn.as_ref().map(|_| Instant::now() + MAX_TURN_TIME);
            execution.plan(actions, turn_ends).await
        };
        drop(turn);
        if executed.has_timed_out {
            // A write that timed out may still be committed, and the next reconcile must see it.
            leader.store.await_undecided_writes().await;
        }
        let _ = leader
            .store
            .at_least(executed.revision, Instant::now() + VISIBILITY_TIMEOUT)
            .await;
        executed
    }

    /// Stores an executed plan's outcomes for the key's next reconcile, and releases the key.
    fn finish(&self, planned: Planned, executed: Executed) {
        let Planned {
            mut taken,
            plan,
            requeue_at,
            snapshot_revision,
            job_sync,
            ..
        } = planned;
        let refused = &executed.outcomes.refused;
        let success = refused.is_empty();
        if let Some(labels) = job_sync {
            self.leader
                .settings
                .metrics
                .job_synced(labels, success, taken.began.elapsed());
        }
        // Conflicts are common for a key that owns many objects, and a growing back-off would slow
        // that key down. So if the plan wrote something and failed only with conflicts, `forget`
        // resets the key's back-off.
        let wrote_something = executed.revision > snapshot_revision;
        let has_only_conflicts = refused.iter().all(|(_, error)| error.is_conflict());
        if wrote_something && has_only_conflicts {
            self.state.lock().queue.forget(&taken.key);
        }
        taken.carryover.panic_warning = None;
        // Stop the timers that the plan no longer lists, and start those that are new.
        let timer_starts = &mut taken.carryover.timer_starts;
        timer_starts.retain(|timer, _| plan.running_timers.contains(timer));
        for timer in plan.running_timers {
            timer_starts.entry(timer).or_insert(taken.began);
        }
        taken.carryover.outcomes = Outcomes {
            counters: plan.counters,
            ..executed.outcomes
        };
        // A plan that stopped early is computed again.
        let replan_at = if executed.is_interrupted {
            // The plan's turn has expired.
            Some(Instant::now())
        } else if executed.was_target_deleted {
            Some(Instant::now() + REPLAN_AFTER)
        } else {
            None
        };
        self.release(taken, success, earliest([requeue_at, replan_at]));
    }

    /// Reports a panic, and releases its key without the state of earlier reconciles.
    fn release_panicked(&self, key: ObjectName, began: Instant) {
        let name = self.controller.name;
        tracing::error!(controller = name, %key, "a reconcile panicked; this is a bug");
        self.leader.settings.metrics.progress.record_panic();
        let mut carryover = Carryover::default();
        let cluster = Cluster::from(self.leader.store.snapshot());
        if let Some(entry) = self.controller.objects(&cluster, &key).next() {
            let (event, warning) =
                panics::report(self.controller.identity, "InternalError", &entry);
            // Events are best effort, so this one is dropped if the queue is full.
            _ = self.leader.events.try_send(event);
            carryover.panic_warning = Some(warning);
        }
        self.release_failed(TakenKey {
            key,
            carryover,
            began,
        });
    }

    /// Releases a key whose reconcile has failed. The queue retries the key with back-off.
    fn release_failed(&self, taken: TakenKey) {
        let success = false;
        self.release(taken, success, None);
    }

    /// Tells the queue that the key is done, so that it may be handed out again.
    fn release(&self, taken: TakenKey, success: bool, requeue_at: Option<Instant>) {
        let TakenKey {
            key,
            carryover,
            began,
        } = taken;
        self.metric.worked(began.elapsed());
        self.leader.settings.metrics.progress.record_run();
        let mut state = self.state.lock();
        state.queue.done(&key, success, requeue_at, Instant::now());
        if !carryover.is_empty() {
            state.carryovers.insert(key, carryover);
        }
    }
}

fn earliest<const N: usize>(times: [Option<Instant>; N]) -> Option<Instant> {
    times.into_iter().flatten().min()
}

/// Converts a wall-clock time to a monotonic one. A time in the past becomes now.
fn to_monotonic(at: Timestamp) -> Instant {
    let wait = at.as_millisecond() - clock::now().as_millisecond();
    Instant::now() + Duration::from_millis(u64::try_from(wait).unwrap_or_default())
}

#[cfg(test)]
mod tests;
