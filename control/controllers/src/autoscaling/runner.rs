//! Evaluates every HorizontalPodAutoscaler on the leader: when it is created or changed, and then
//! whenever newer metrics can be available. That is normally every 15 seconds, and at once when a
//! node reports a change of load.
//!
//! `control` schedules the evaluations (reconciles), and `evaluate` performs one. A `Memory` keeps
//! an autoscaler's recent recommendations and rescales between evaluations. The rescales are also
//! stored in an annotation, as a `History`, so that the next leader knows them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ApiError, Kind, ObjectName, clock, time};
use caravel_store::{Epoch, Event, EventKind, Snapshot, Store, WatchItem};
use caravel_supervisor::{Busy, TaskEnded, Tasks, busy};
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::api::{self, Api};
use super::decide::{Decision, Observed, Rescale, decide};
use super::history::History;
use super::inputs::measure::Reading;
use super::inputs::observe::observe;
use super::inputs::selection::Selectors;
use super::memory::{LONGEST_WINDOW, Memory};
use super::sleep::{BY_SERVICE, DRAIN};
use super::{IDENTITY, Signals, Timelines, Tuning, status};
use crate::engine::events::EventRecord;
use crate::engine::queue::Queue;
use crate::engine::recorder;
use crate::engine::writes::action::{Action, name_of, reference};
use crate::engine::writes::executor::Executor;

/// The number of autoscalers that are evaluated concurrently.
const WORKERS: usize = 16;
/// The timeout of one evaluation.
const EVALUATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a refused watch is retried.
const WATCH_AGAIN: Duration = Duration::from_millis(200);
/// Nodes' load reports trigger an evaluation of the same autoscaler at most this often. A failed
/// scale-up from zero replicas is also retried after this delay.
const SIGNAL_GAP: Duration = Duration::from_secs(1);
/// How long a new leader waits before its first evaluations, so that it has scraped metrics by
/// then.
const WARM_UP: Duration = Duration::from_secs(4);
/// A new leader spreads its first evaluations out, by this much per autoscaler.
const SPREAD_EACH: Duration = Duration::from_millis(20);

struct Shared {
    store: Store,
    executor: Arc<dyn Executor>,
    api: Arc<dyn Api>,
    tuning: Tuning,
    timelines: Arc<Timelines>,
    signals: Arc<Signals>,
    epoch: Epoch,
    /// When this server became the leader.
    began: Instant,
    selectors: Mutex<Selectors>,
    events: mpsc::Sender<EventRecord>,
}

/// Clears the recorded decisions and load reports when this server stops being the leader.
///
/// A spawned task must not own this guard. An aborted task can be dropped late, when this server is
/// the leader again, and would then clear the new state.
struct ClearOnDrop {
    timelines: Arc<Timelines>,
    signals: Arc<Signals>,
}

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        self.timelines.clear();
        self.signals.clear();
    }
}

/// The inputs of the HorizontalPodAutoscaler controller.
#[derive(Clone)]
pub struct AutoscalerController {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    pub api: Arc<dyn Api>,
    pub tuning: Tuning,
    /// The last hour of each autoscaler's decisions, for the web UI.
    pub timelines: Arc<Timelines>,
    /// The nodes' reports of load, which trigger immediate evaluations.
    pub signals: Arc<Signals>,
}

impl AutoscalerController {
    /// Runs for as long as this server is the leader. It returns only if one of its loops has
    /// failed.
    pub async fn run(self, epoch: Epoch) -> TaskEnded {
        let _clear = ClearOnDrop {
            timelines: self.timelines.clone(),
            signals: self.signals.clone(),
        };
        let mut tasks = Tasks::default();
        let shared = Shared {
            events: recorder::start(&mut tasks, &self.store, self.executor.clone(), epoch),
            store: self.store,
            executor: self.executor,
            api: self.api,
            tuning: self.tuning,
            timelines: self.timelines,
            signals: self.signals,
            epoch,
            began: Instant::now(),
            selectors: Mutex::default(),
        };
        tasks.spawn("evaluations", control(Arc::new(shared)));
        tasks.first_end().await
    }
}

/// Runs the work queue. The outer loop starts a watch and queues every existing autoscaler. It
/// repeats only if the watch fails. The inner loop starts a worker for each autoscaler that is due,
/// and then waits for a watch event, a node's report, a finished worker or the next due time.
async fn control(shared: Arc<Shared>) -> Result<Infallible, JoinError> {
    let mut queue = Queue::default();
    // A worker takes its autoscaler's memory out of this map, and returns it when it finishes.
    let mut memories: BTreeMap<ObjectName, Memory> = BTreeMap::new();
    let mut workers: JoinSet<(ObjectName, Option<Evaluated>)> = JoinSet::new();
    // For each autoscaler, the time of the last or next evaluation that a node's report triggered.
    let mut triggered_at: BTreeMap<ObjectName, Instant> = BTreeMap::new();
    let range = HorizontalPodAutoscaler::resource_type().prefix(None);
    loop {
        let snapshot = shared.store.snapshot();
        let Ok(mut watch) = shared.store.watch(range.clone(), snapshot.revision()).await else {
            sleep(WATCH_AGAIN).await;
            continue;
        };
        queue_existing(&mut queue, &snapshot, shared.tuning.period);
        drop(snapshot);
        loop {
            // Move the delayed keys that are due into the queue.
            queue.wake(Instant::now());
            while let Some(name) = queue.take(WORKERS) {
                workers.spawn(evaluate_guarded(
                    shared.clone(),
                    memories.remove(&name),
                    name,
                    busy(),
                ));
            }
            let due = queue.next_due();
            let due = due.unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
            tokio::select! {
                item = watch.next() => match item {
                    Ok(WatchItem::Event(event)) if needs_evaluation(&event) => {
                        let meta = &event.entry.meta;
                        queue.add(ObjectName::new(meta.namespace.clone(), meta.name.clone()));
                    }
                    Ok(_) => {}
                    Err(_) => break,
                },
                names = shared.signals.next() => {
                    queue_reported(&mut queue, &mut triggered_at, names);
                }
                Some(ended) = workers.join_next(), if !workers.is_empty() => match ended {
                    Ok((name, Some(evaluated))) => {
                        let next = Instant::now() + evaluated.next;
                        // `true` means success, so the queue adds no back-off.
                        queue.done(&name, true, Some(next), Instant::now());
                        if let Some(memory) = evaluated.memory {
                            memories.insert(name, memory);
                        }
                    }
                    // The autoscaler was deleted, so it is not queued again.
                    Ok((name, None)) => queue.done(&name, true, None, Instant::now()),
                    Err(error) => return Err(error),
                },
                () = sleep_until(due) => {}
            }
        }
    }
}

/// Queues the first evaluations of the existing autoscalers, spread over at most one `period`.
fn queue_existing(queue: &mut Queue, snapshot: &Snapshot, period: Duration) {
    let range = HorizontalPodAutoscaler::resource_type().prefix(None);
    let count = u32::try_from(snapshot.count(&range)).unwrap_or(u32::MAX);
    let warm_up = WARM_UP.min(period);
    let spread = (SPREAD_EACH * count).min(period);
    for entry in snapshot.list(&range) {
        let name = ObjectName::new(entry.meta.namespace.clone(), entry.meta.name.clone());
        let due = Instant::now() + warm_up + spread.mul_f64(caravel_host::random::value());
        queue.later(&name, due);
    }
}

/// Queues the autoscalers whose load a node has reported, each at most once per [`SIGNAL_GAP`]. A
/// report at 0 s triggers an evaluation at once. Reports at 0.3 s and 0.6 s then share one at 1 s.
fn queue_reported(
    queue: &mut Queue,
    triggered_at: &mut BTreeMap<ObjectName, Instant>,
    names: impl IntoIterator<Item = ObjectName>,
) {
    let now = Instant::now();
    triggered_at.retain(|_, at| *at + SIGNAL_GAP > now);
    for name in names {
        let due = match triggered_at.get(&name) {
            None => now,
            Some(&last) if last <= now => last + SIGNAL_GAP,
            Some(&scheduled) => scheduled,
        };
        queue.later(&name, due);
        triggered_at.insert(name, due);
    }
}

/// Whether an autoscaler was created or deleted, its spec has changed, or it has lost the
/// annotation `caravel.io/scale-to-zero`, which lists the Services that can wake its target.
fn needs_evaluation(event: &Event) -> bool {
    let before = event.previous.as_ref().map(|before| before.meta.generation);
    // `kubectl replace` removes the annotation without changing the generation. `terms` returns the
    // Services that the annotation lists.
    let can_sleep = |entry| !BY_SERVICE.terms(entry).is_empty();
    let lost_annotation =
        || event.previous.as_ref().is_some_and(can_sleep) && !can_sleep(&event.entry);
    event.kind != EventKind::Modified
        || before != Some(event.entry.meta.generation)
        || lost_annotation()
}

/// The state to keep after an evaluation, and the delay until the next one.
struct Evaluated {
    /// The autoscaler's recent recommendations and rescales.
    memory: Option<Memory>,
    next: Duration,
}

/// Evaluates an autoscaler with a timeout, and catches panics. The result is `None` if the
/// autoscaler no longer exists. The supervisor reports a stall if `_busy` is held for too long.
async fn evaluate_guarded(
    shared: Arc<Shared>,
    memory: Option<Memory>,
    name: ObjectName,
    _busy: Busy,
) -> (ObjectName, Option<Evaluated>) {
    let evaluation = AssertUnwindSafe(evaluate(&shared, memory, &name)).catch_unwind();
    let why = match timeout(EVALUATION_TIMEOUT, evaluation).await {
        Ok(Ok(evaluated)) => return (name, evaluated),
        Ok(Err(_)) => "it panicked, which is a bug",
        Err(_) => "it took too long",
    };
    tracing::error!(autoscaler = %name, "an autoscaler's evaluation was aborted: {why}");
    let next = shared.tuning.period;
    (name, Some(Evaluated { memory: None, next }))
}

/// Evaluates one autoscaler, in these steps:
///
/// 1. `observe` reads the target's scale, its pods and the metrics.
/// 2. `decide` computes the new size, the status and the Events.
/// 3. If the size changes, the target is rescaled.
/// 4. [`report`] writes the status and emits the Events.
/// 5. The delay until the next evaluation is chosen.
async fn evaluate(shared: &Shared, memory: Option<Memory>, name: &ObjectName) -> Option<Evaluated> {
    let snapshot = crate::Cluster::from(shared.store.snapshot());
    let hpa = match snapshot.get::<HorizontalPodAutoscaler>(name) {
        Ok(Some(hpa)) => hpa,
        Ok(None) => {
            shared.selectors.lock().remove(name);
            shared.timelines.remove(name);
            shared.signals.remove(name);
            return None;
        }
        Err(error) => {
            tracing::error!(autoscaler = %name, %error, "an autoscaler cannot be read");
            let next = shared.tuning.period;
            return Some(Evaluated { memory, next });
        }
    };
    let (scale_path, observed) = observe(
        &*shared.api,
        &snapshot,
        name,
        hpa.clone(),
        &shared.selectors,
        &shared.signals,
    )
    .await;
    drop(snapshot);
    // `Memory` also records rescales from before `began`, and a `Duration` cannot be negative. So
    // this clock starts at the longest stabilization window, not at zero.
    let monotonic = LONGEST_WINDOW + shared.began.elapsed();
    let now = time::now();
    // The first evaluation rebuilds the memory from the autoscaler's status and annotation.
    let mut lasting_memory = memory.or_else(|| {
        let spec_replicas = observed.scale.as_ref().ok()?.spec_replicas;
        let memory = Memory::begin(hpa.status.as_ref(), spec_replicas, monotonic, now);
        Some(memory.with_history(History::of(&hpa), monotonic, now))
    });
    // A memory cannot be created until the scale has been read. Use a temporary one until then.
    let mut temporary_memory = Memory::default();
    let memory = lasting_memory.as_mut().unwrap_or(&mut temporary_memory);
    let mut decision = decide(&observed, memory, &shared.tuning, monotonic, now);
    if let Some(path) = &scale_path {
        let target = Target {
            scale_path: path,
            namespace: &name.namespace,
            name: &hpa.spec.scale_target_ref.name,
        };
        if let Some(rescale) = decision.rescale.clone() {
            let history = &memory.history;
            let result =
                apply_rescale(shared, &target, &observed, &decision, &rescale, history).await;
            if result.is_ok() {
                tracing::info!(autoscaler = %name, from = rescale.from, to = rescale.to, why = rescale.why, "rescaled");
                memory.record_rescale(monotonic, rescale.to - rescale.from);
                memory.history.add(now, rescale.to - rescale.from);
            }
            decision.record_rescale(result.map_err(|error| error.to_string()));
        } else {
            restore_annotation(shared, &target, &observed, memory).await;
        }
    }
    shared.timelines.record(&hpa, &decision, now.as_second());
    report(shared, &hpa, &decision, &memory.history).await;
    let rescale = decision.rescale.as_ref();
    let wants_replicas = rescale.is_some_and(|rescale| rescale.to > 0);
    let next = if memory.draining.is_some() {
        // The last pod is stopped only after a short wait. Scale to zero as soon as that is over.
        DRAIN
    } else if decision.sleep.is_asleep && (shared.signals.is_in_use(name) || wants_replicas) {
        // The target is being woken from zero replicas, so check again soon.
        SIGNAL_GAP
    } else {
        next_delay(&observed, shared.tuning.period, clock::now())
    };
    Some(Evaluated {
        memory: lasting_memory,
        next,
    })
}

/// The workload that an autoscaler scales.
struct Target<'a> {
    /// The URL path of its `scale` subresource.
    scale_path: &'a str,
    namespace: &'a str,
    name: &'a str,
}

impl Target<'_> {
    /// Sets the number of replicas. A scale of 0 also gets the annotation
    /// `caravel.io/autoscaled-to-zero`.
    async fn scale_to(
        &self,
        shared: &Shared,
        replicas: i32,
        resource_version: Option<&str>,
    ) -> Result<(), ApiError> {
        let name = (self.namespace, self.name);
        api::rescale(
            &*shared.api,
            shared.epoch,
            self.scale_path,
            name,
            replicas,
            resource_version,
        )
        .await
    }
}

async fn apply_rescale(
    shared: &Shared,
    target: &Target<'_>,
    observed: &Observed,
    decision: &Decision,
    rescale: &Rescale,
    history: &History,
) -> Result<(), ApiError> {
    if let Ok(pods) = &observed.pods
        && rescale.to < rescale.from
    {
        // Record which pods have load, so that the scale-down deletes idle pods first.
        shared.signals.busy_pods.record_load(pods, &decision.loaded);
    }
    if rescale.to == 0 {
        // Write the `ScaledToZero` condition before scaling. Without it, the next leader could
        // assume that a user had scaled the target to zero, and would never wake it. The target's
        // annotation is not enough, because some kinds of target do not store it.
        write_status(shared, &observed.hpa, decision, history).await?;
    }
    target.scale_to(shared, rescale.to, None).await
}

/// Restores the target's `caravel.io/autoscaled-to-zero` annotation if it is missing. Release 0.4
/// did not write it, and `kubectl replace` removes it.
async fn restore_annotation(
    shared: &Shared,
    target: &Target<'_>,
    observed: &Observed,
    memory: &mut Memory,
) {
    let Ok(scale) = &observed.scale else {
        return;
    };
    let lacks_annotation = scale.spec_replicas == 0
        && !scale.is_autoscaled_to_zero
        && status::is_scaled_to_zero(&observed.hpa);
    if !lacks_annotation {
        // Allow another write if the annotation is lost later.
        memory.has_annotated = false;
    } else if !memory.has_annotated {
        // Write only once, because some kinds of target silently drop the annotation.
        let version = scale.resource_version.as_deref();
        memory.has_annotated = target.scale_to(shared, 0, version).await.is_ok();
    }
}

/// Emits the decision's Events, and writes the status if it has changed.
async fn report(
    shared: &Shared,
    hpa: &HorizontalPodAutoscaler,
    decision: &Decision,
    history: &History,
) {
    let about = reference(hpa);
    let emit = |warning: bool, reason: &str, message: &str| {
        let record = EventRecord::normal(about.clone(), IDENTITY, reason, message);
        if let Err(error) = shared.events.try_send(EventRecord { warning, ..record }) {
            tracing::debug!(%error, "an event was dropped: the recorder is behind");
        }
    };
    for event in &decision.events {
        emit(event.warning, event.reason, &event.message);
    }
    if let Err(error) = write_status(shared, hpa, decision, history).await
        && !error.is_not_found()
    {
        emit(true, "FailedUpdateStatus", &error.to_string());
    }
}

async fn write_status(
    shared: &Shared,
    hpa: &HorizontalPodAutoscaler,
    decision: &Decision,
    history: &History,
) -> Result<(), ApiError> {
    // A status update also writes annotations, which may have changed while the metrics were read.
    // So start from the newest object.
    let newest = shared
        .store
        .snapshot()
        .get::<HorizontalPodAutoscaler>(&name_of(hpa));
    let newest = newest.ok().flatten();
    let Some(newest) = newest.filter(|newest| newest.metadata.uid == hpa.metadata.uid) else {
        let name = hpa.metadata.name.as_deref().unwrap_or_default();
        return Err(ApiError::not_found(
            HorizontalPodAutoscaler::resource_type(),
            name,
        ));
    };
    let mut new = (*newest).clone();
    // Each `store` writes one annotation, and returns whether that changed it.
    let history_changed = history.store(&mut new);
    let sleep_changed = decision.sleep.store(&mut new);
    if !history_changed && !sleep_changed && status::has_status(&newest, decision.status()) {
        return Ok(());
    }
    new.status = Some(decision.status().clone());
    // The write is unconditional: the status reports what was observed, whatever else has changed meanwhile.
    new.metadata.resource_version = None;
    let written = shared
        .executor
        .apply(shared.epoch, IDENTITY, Action::update_status(&new))
        .await;
    written.map(|_| ())
}

/// The delay until the oldest pod sample is renewed, so that the next evaluation uses the new
/// sample at once. With a period of 15 s, a sample that is 4 s old gives 11 s.
///
/// The delay is at least a third of a period, because nodes measure at different times. Without pod
/// samples it is one period. Jitter keeps the autoscalers from being evaluated all at once.
fn next_delay(observed: &Observed, period: Duration, now: Timestamp) -> Duration {
    let samples = observed
        .readings
        .iter()
        .filter_map(|reading| match reading {
            Ok(Reading::Pods(samples)) => Some(samples.values()),
            _ => None,
        });
    let ages = samples
        .flatten()
        .filter_map(|sample| Duration::try_from(now.duration_since(sample.at)).ok());
    // A sample that is older than a period will not be renewed soon, because its node is not reporting.
    let oldest = ages.filter(|age| *age < period).max().unwrap_or_default();
    (period - oldest).max(period / 3) + period.mul_f64(caravel_host::random::range(0.02..0.08))
}

#[cfg(test)]
mod scale_in_tests;
#[cfg(test)]
mod sleep_tests;
#[cfg(test)]
mod tests;
