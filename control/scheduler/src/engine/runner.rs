//! The scheduling loop: watches pods and nodes, schedules one pod at a time, and keeps several
//! binds in flight. It runs only while this server is the leader, and is the only module of this
//! crate that spawns tasks.
//!
//! An *attempt* filters and scores the nodes for one pod. A *step* is the API write or the extender
//! call that follows an attempt, and runs as a task of its own. The [`Window`] limits the steps in
//! flight. A *round* is one iteration of the loop.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Key, Kind};
use caravel_controllers::Executor;
use caravel_controllers::engine::pacer::Pacer;
use caravel_controllers::engine::{panics, recorder};
use caravel_host::fair::FairSemaphore;
use caravel_store::{Epoch, Event, EventKind, Gone, Store, Watch, WatchError, WatchItem};
use caravel_supervisor::{TaskEnded, Tasks};
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cache::pod::SCHEDULER;
use crate::config::Config;
use crate::engine::executor::{AsScheduler, StepExecutor};
use crate::engine::held_pod::StoredPod;
use crate::engine::step::Outcome;
use crate::engine::window::Window;
use crate::metrics::Metrics;
use crate::scheduler::Scheduler;

/// Each step decodes its Pod object, which takes memory. This many steps may run at once for
/// objects of medium size. Small objects have no such limit, and large ones have a stricter one.
const MAX_MEDIUM_POD_STEPS: usize = 16;
/// A round ends after this many steps or after `MAX_ROUND_DURATION`, so that watch events are
/// processed again.
const MAX_ROUND_STEPS: usize = 128;
const MAX_ROUND_DURATION: Duration = Duration::from_millis(10);
/// Under sustained load, changes and finished steps are collected for this long between two
/// rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(4);
const WATCH_RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long other pods' steps may take to finish after a panic.
const STEP_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// How long the loop sleeps if no timer is set. An event or a finished step still wakes it.
const IDLE_SLEEP: Duration = Duration::from_secs(3600);
/// The argument `deleted` of [`Scheduler::changed`], for an object that exists.
const NOT_DELETED: bool = false;

/// The inputs of the scheduler.
#[derive(Clone)]
pub struct Runner {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    pub config: Arc<Config>,
    pub metrics: Arc<Metrics>,
}

impl Runner {
    /// Runs the scheduler for one term of leadership. It returns only if one of its loops has
    /// failed.
    ///
    /// The work is done in layers:
    ///
    /// 1. `schedule` starts over after an expired watch or a panic.
    /// 2. `until_watch_expires` loads the cluster's state.
    /// 3. `run_rounds` is the main loop.
    pub async fn run(self, epoch: Epoch) -> TaskEnded {
        let mut tasks = Tasks::default();
        let as_scheduler = Arc::new(AsScheduler(self.executor.clone()));
        let context = StepExecutor {
            events: recorder::start(&mut tasks, &self.store, as_scheduler, epoch),
            store: self.store,
            executor: self.executor,
            config: self.config,
            metrics: self.metrics,
            epoch,
            claim_locks: Arc::default(),
            medium_pod_permits: Arc::new(FairSemaphore::new(MAX_MEDIUM_POD_STEPS)),
        };
        tasks.spawn("scheduling", schedule(context));
        tasks.first_end().await
    }
}

/// A pod, and the outcome or the panic of its step.
type StepResult = (StoredPod, std::thread::Result<Outcome>);

/// Why a round stopped making attempts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundEnd {
    NoPodReady,
    /// The round reached one of its limits, or the window is full. More pods may be ready.
    LimitReached,
}

/// Runs the scheduler, and rebuilds its state whenever a watch expires or an object causes a panic.
/// Any other panic is passed on to the supervisor.
async fn schedule(context: StepExecutor) {
    let mut scheduler = Scheduler::new(context.config.clone(), context.metrics.clone());
    loop {
        // An earlier write that timed out may still be committed. Wait for its outcome before
        // loading the state.
        context.store.await_undecided_writes().await;
        let mut steps = JoinSet::new();
        let scheduling = until_watch_expires(&context, &mut scheduler, &mut steps);
        let result = AssertUnwindSafe(scheduling).catch_unwind().await;
        await_claim_writes(&mut steps, scheduler.claim_writes()).await;
        if let Err(panic) = result {
            context.metrics.progress.record_panic();
            let Some(key) = scheduler.in_progress.take() else {
                resume_unwind(panic);
            };
            // Let the other pods' steps finish, and then set this object aside for a while.
            let all_finished = async { while steps.join_next().await.is_some() {} };
            _ = timeout(STEP_GRACE_PERIOD, all_finished).await;
            quarantine(&context, &mut scheduler, &key);
        }
        // This aborts the steps that are still running.
        drop(steps);
        scheduler.reset();
        tokio::task::yield_now().await;
    }
}

/// Waits for the `pending` steps that write ResourceClaims. Otherwise an allocation could be
/// committed after the next snapshot is taken, and its devices could be chosen for a second pod.
async fn await_claim_writes(steps: &mut JoinSet<StepResult>, mut pending: usize) {
    while pending > 0 {
        match steps.join_next().await {
            Some(Ok((_pod, Ok(Outcome::DevicesAllocated(_))))) => pending -= 1,
            Some(_other_step) => {}
            None => return,
        }
    }
}

async fn until_watch_expires(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    steps: &mut JoinSet<StepResult>,
) {
    let mut watches = match load_and_watch(context, scheduler).await {
        Ok(watches) => watches,
        Err(error) => {
            tracing::debug!(?error, "the scheduler cannot watch yet");
            sleep(WATCH_RETRY_PAUSE).await;
            return;
        }
    };
    context.metrics.progress.record_run();
    let result = run_rounds(context, scheduler, &mut watches, steps).await;
    if result.is_err() {
        tracing::warn!("the scheduler's watch fell behind the store: relisting");
    }
}

/// Reports that an object caused a panic, and hides it from the scheduler until a back-off expires.
fn quarantine(context: &StepExecutor, scheduler: &mut Scheduler, key: &Key) {
    let snapshot = context.store.snapshot();
    if let Some(entry) = snapshot.entry(key) {
        let (event, warning) = panics::report(SCHEDULER, "FailedScheduling", &entry);
        context.emit(event);
        scheduler
            .quarantine
            .record_panic(&entry, warning, &snapshot, Instant::now());
    }
}

fn retry_quarantined(context: &StepExecutor, scheduler: &mut Scheduler) {
    let now = Instant::now();
    if scheduler
        .quarantine
        .next_due()
        .is_some_and(|due| due <= now)
    {
        let snapshot = context.store.snapshot();
        for entry in scheduler.quarantine.release() {
            scheduler.changed(&entry, NOT_DELETED, &snapshot, now);
        }
    }
}

/// Loads the current objects, and opens the watches for later changes. Nodes are loaded before
/// pods, because the cache places each pod on its node.
async fn load_and_watch(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
) -> Result<Vec<Watch>, WatchError> {
    // The supervisor reports a stall if this guard is held for too long.
    let _stall_guard = caravel_supervisor::busy();
    let snapshot = context.store.snapshot();
    let nodes = Node::resource_type();
    let storage = [
        PersistentVolumeClaim::resource_type(),
        PersistentVolume::resource_type(),
        StorageClass::resource_type(),
        CSIDriver::resource_type(),
        CSINode::resource_type(),
        CSIStorageCapacity::resource_type(),
        VolumeAttachment::resource_type(),
    ];
    let devices = [
        ResourceClaim::resource_type(),
        ResourceSlice::resource_type(),
        DeviceClass::resource_type(),
        DeviceTaintRule::resource_type(),
    ];
    let (namespaces, pods) = (Namespace::resource_type(), Pod::resource_type());
    let mut watches = Vec::new();
    for resource_type in [&[nodes][..], &storage, &devices, &[namespaces, pods]].concat() {
        let range = resource_type.prefix(None);
        watches.push(context.store.watch(range, snapshot.revision()).await?);
    }
    let now = Instant::now();
    caravel_host::blocking(|| {
        for resource_type in devices.into_iter().chain([nodes, pods]) {
            for entry in snapshot.list(&resource_type.prefix(None)) {
                scheduler.changed(entry, NOT_DELETED, &snapshot, now);
            }
        }
    });
    Ok(watches)
}

/// The main loop. Each round processes the watch events and the finished steps, and then makes a
/// limited number of attempts. A round runs as blocking work, because the objects that users write
/// determine how long it takes. The loop ends only when a watch has expired.
async fn run_rounds(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    watches: &mut [Watch],
    steps: &mut JoinSet<StepResult>,
) -> Result<(), Gone> {
    let mut window = Window::new();
    let mut pacer = Pacer::new(ROUND_INTERVAL);
    // These hold the watch event or the finished step that has woken the loop, for the next round.
    let (mut change, mut finished_step) = (None, None);
    loop {
        let round_end = caravel_host::blocking(|| {
            // Process a received outcome first, so that it is not lost if a watch has expired.
            if let Some(result) = finished_step.take() {
                step_finished(context, scheduler, &mut window, result);
            }
            catch_up(context, scheduler, change.take(), watches)?;
            while let Some(result) = steps.try_join_next_with_id() {
                step_finished(context, scheduler, &mut window, result);
            }
            retry_quarantined(context, scheduler);
            // Fail the pods that have waited too long, and requeue the pods whose back-off has
            // expired.
            scheduler.flush(Instant::now());
            Ok::<_, Gone>(schedule_some(context, scheduler, steps, &mut window))
        })?;
        scheduler.publish_metrics();
        // More pods may be ready and more steps may start, so begin the next round at once.
        if round_end == RoundEnd::LimitReached && !window.is_full(Instant::now()) {
            tokio::task::yield_now().await;
            continue;
        }
        // This waits only under sustained load, for at most `ROUND_INTERVAL`.
        pacer.pause().await;
        let wake_at = next_wake_up(scheduler, &window, round_end);
        tokio::select! {
            next = next_change(watches) => change = Some(next?),
            Some(result) = steps.join_next_with_id() => finished_step = Some(result),
            () = sleep_until(wake_at) => {}
        }
    }
}

/// The time of the scheduler's next timer or, if that is sooner and pods may be waiting, the time
/// at which the window has room again.
fn next_wake_up(scheduler: &Scheduler, window: &Window<Id>, round_end: RoundEnd) -> Instant {
    let window_opens = match round_end {
        RoundEnd::LimitReached => window.opens_at(),
        RoundEnd::NoPodReady => None,
    };
    let earliest = [scheduler.next_due(), window_opens]
        .into_iter()
        .flatten()
        .min();
    earliest.unwrap_or_else(|| Instant::now() + IDLE_SLEEP)
}

async fn next_change(watches: &mut [Watch]) -> Result<Arc<Event>, Gone> {
    loop {
        let all = watches.iter_mut().map(|watch| Box::pin(watch.next()));
        let (item, ..) = futures::future::select_all(all).await;
        if let WatchItem::Event(event) = item? {
            return Ok(event);
        }
    }
}

fn changes_labels(event: &Event) -> bool {
    let before = event.previous.as_ref().map(|entry| &entry.meta.labels);
    before != Some(&event.entry.meta.labels)
}

/// Processes `first`, and every other event that the watches already have.
fn catch_up(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    first: Option<Arc<Event>>,
    watches: &mut [Watch],
) -> Result<(), Gone> {
    let mut changes = Vec::from_iter(first);
    for watch in watches {
        while let Some(event) = watch.try_next()? {
            changes.push(event);
        }
    }
    // The snapshot is taken last, so that it includes every change above.
    let snapshot = context.store.snapshot();
    let now = Instant::now();
    let mut relabelled = false;
    let namespaces = Namespace::resource_type().prefix(None);
    for event in changes {
        if namespaces.contains(&event.entry.key) {
            relabelled |= changes_labels(&event);
        } else {
            let deleted = event.kind == EventKind::Deleted;
            scheduler.changed(&event.entry, deleted, &snapshot, now);
        }
    }
    if relabelled {
        scheduler.namespaces_changed(&snapshot, now);
    }
    Ok(())
}

/// Makes attempts and starts their steps, up to the limits of one round.
fn schedule_some(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    steps: &mut JoinSet<StepResult>,
    window: &mut Window<Id>,
) -> RoundEnd {
    let snapshot = context.store.snapshot();
    let deadline = Instant::now() + MAX_ROUND_DURATION;
    let mut started_steps = 0;
    while started_steps < MAX_ROUND_STEPS && !window.is_full(Instant::now()) {
        let began = Instant::now();
        // Start the steps that earlier attempts have queued, before making another attempt.
        if let Some(step) = scheduler.next_step() {
            let pod = step.pod.clone();
            let execution = AssertUnwindSafe(context.clone().execute(step)).catch_unwind();
            let task = steps.spawn(execution.map(|result| (pod, result)));
            window.start(task.id(), began);
            started_steps += 1;
        } else if began > deadline {
            break;
        } else if let Some(pod) = scheduler.attempt_next(&snapshot, began) {
            // Count the attempt's duration against the namespace's share of the scheduler's time.
            scheduler.charge(&pod.namespace, began.elapsed(), Instant::now());
        } else {
            return RoundEnd::NoPodReady;
        }
    }
    RoundEnd::LimitReached
}

fn step_finished(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    window: &mut Window<Id>,
    finished_step: Result<(Id, StepResult), JoinError>,
) {
    let task_id = match &finished_step {
        Ok((id, _)) => *id,
        Err(error) => error.id(),
    };
    window.finish(&task_id);
    match finished_step {
        Ok((_, (pod, outcome))) => scheduler.blame_panics_on(&pod.name(), |scheduler| {
            // A step that panicked has no outcome, so the pod's reservations cannot be undone here.
            // Pass the panic on to `schedule`, which quarantines the pod and rebuilds the state.
            let outcome = outcome.unwrap_or_else(|panic| resume_unwind(panic));
            scheduler.process_outcome(&pod, outcome, &context.store.snapshot(), Instant::now());
        }),
        Err(error) => tracing::error!(%error, "a write task failed"),
    }
}

#[cfg(test)]
mod tests;
