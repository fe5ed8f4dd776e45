//! Evaluates every HorizontalPodAutoscaler on the leader: when it is created or changed, and then
//! whenever newer metrics can be available. That is normally every 15 seconds, and at once when a
//! node reports a change of load.
//!
//! An *evaluation* is one reconcile of one autoscaler. An autoscaler's `Memory` holds its recent
//! recommendations and rescales between evaluations.
//!
//! With `minReplicas: 0`, the target can be *asleep*, which means scaled to zero. The Ingress
//! proxies then hold its requests, and the first request *wakes* the target by scaling it to one
//! replica. The *drain* is a short wait before the last pod is stopped.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ApiError, Kind, ObjectName, clock, time};
use caravel_store::{Epoch, Event, EventKind, Store, WatchItem};
use caravel_supervisor::{Busy, TaskEnded, Tasks, busy};
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::api::{self, Api};
use super::decide::{Decision, Observed, decide};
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
/// Nodes' load reports trigger an evaluation of the same autoscaler at most this often. It is also
/// the retry delay of a failed wake-up.
const SIGNAL_GAP: Duration = Duration::from_secs(1);
/// How long a new leader waits before its first evaluations, so that it has scraped metrics by
/// then.
const WARM_UP: Duration = Duration::from_secs(4);
/// A new leader spreads its first evaluations over a period, which is this long for each
/// autoscaler.
const SPREAD_EACH: Duration = Duration::from_millis(20);

struct Shared {
    store: Store,
    executor: Arc<dyn Executor>,
    api: Arc<dyn Api>,
    tuning: Tuning,
    timelines: Arc<Timelines>,
    signals: Arc<Signals>,
    epoch: Epoch,
    began: Instant,
    selectors: Mutex<Selectors>,
    events: mpsc::Sender<EventRecord>,
}

/// Clears the timelines and signals when the future of [`Autoscaler::run`] is dropped. A spawned
/// task must not own this guard, because an aborted task may be dropped after this server has
/// become the leader again, and would then clear the new state.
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
pub struct Autoscaler {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    pub api: Arc<dyn Api>,
    pub tuning: Tuning,
    /// The last hour of each autoscaler's decisions, for the web UI.
    pub timelines: Arc<Timelines>,
    /// The nodes' reports of load, which trigger immediate evaluations.
    pub signals: Arc<Signals>,
}

impl Autoscaler {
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

async fn control(shared: Arc<Shared>) -> Result<Infallible, JoinError> {
    let mut queue = Queue::default();
    let mut memories: BTreeMap<ObjectName, Memory> = BTreeMap::new();
    let mut workers: JoinSet<(ObjectName, Option<Evaluated>)> = JoinSet::new();
    // For each autoscaler, the time of the last or next evaluation that a node's report triggered.
    let mut signalled: BTreeMap<ObjectName, Instant> = BTreeMap::new();
    let range = HorizontalPodAutoscaler::resource_type().prefix(None);
    loop {
        let snapshot = shared.store.snapshot();
        let Ok(mut watch) = shared.store.watch(range.clone(), snapshot.revision()).await else {
            sleep(WATCH_AGAIN).await;
            continue;
        };
        // The first evaluations of existing autoscalers are spread over at most one period.
        let count = u32::try_from(snapshot.count(&range)).unwrap_or(u32::MAX);
        let period = shared.tuning.period;
        let (warm_up, spread) = (WARM_UP.min(period), (SPREAD_EACH * count).min(period));
        for entry in snapshot.list(&range) {
            let name = ObjectName::new(entry.meta.namespace.clone(), entry.meta.name.clone());
            queue.later(
                &name,
                Instant::now() + warm_up + spread.mul_f64(caravel_host::random::value()),
            );
        }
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
                    // Evaluate now, or `SIGNAL_GAP` after the last evaluation that a report
                    // triggered.
                    let now = Instant::now();
                    signalled.retain(|_, at| *at + SIGNAL_GAP > now);
                    for name in names {
                        let at = signalled.entry(name.clone());
                        let at = at.and_modify(|at| if *at <= now { *at += SIGNAL_GAP });
                        queue.later(&name, *at.or_insert(now));
                    }
                }
                Some(ended) = workers.join_next(), if !workers.is_empty() => match ended {
                    Ok((name, Some(evaluated))) => {
                        let next = Instant::now() + evaluated.next;
                        // `true` means success, so the queue adds no back-off.
                        queue.done(&name, true, Some(next), Instant::now());
                        memories.extend(evaluated.memory.map(|memory| (name, memory)));
                    }
                    Ok((name, None)) => queue.done(&name, true, None, Instant::now()),
                    Err(error) => return Err(error),
                },
                () = sleep_until(due) => {}
            }
        }
    }
}

/// Whether an autoscaler was created or deleted, its spec has changed, or it has lost the
/// annotation `caravel.io/scale-to-zero`, which lists the Services that can wake its target.
fn needs_evaluation(event: &Event) -> bool {
    let before = event.previous.as_ref().map(|before| before.meta.generation);
    // `kubectl replace` removes the annotation without changing the generation.
    let can_sleep = |entry| !BY_SERVICE.terms(entry).is_empty();
    let lost_annotation =
        || event.previous.as_ref().is_some_and(can_sleep) && !can_sleep(&event.entry);
    event.kind != EventKind::Modified
        || before != Some(event.entry.meta.generation)
        || lost_annotation()
}

/// The state to keep after an evaluation, and the delay until the next one.
struct Evaluated {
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
    // `path` is the URL path of the target's `scale` subresource.
    let (path, seen) = observe(
        &*shared.api,
        &snapshot,
        name,
        hpa.clone(),
        &shared.selectors,
        &shared.signals,
    )
    .await;
    drop(snapshot);
    // `at` is the monotonic time. It starts at the longest stabilization window instead of at zero,
    // so that the rescales of earlier leaders do not get negative times.
    let (at, now) = (LONGEST_WINDOW + shared.began.elapsed(), time::now());
    let mut memory = memory.or_else(|| {
        let spec_replicas = seen.scale.as_ref().ok()?.spec_replicas;
        let memory = Memory::begin(hpa.status.as_ref(), spec_replicas, at, now);
        Some(memory.with_history(History::of(&hpa), at, now))
    });
    // A memory cannot be created until the scale has been read. Use a temporary one until then.
    let mut unused = Memory::default();
    let kept = memory.as_mut().unwrap_or(&mut unused);
    let mut decision = decide(&seen, kept, &shared.tuning, at, now);
    let target = (
        name.namespace.as_str(),
        hpa.spec.scale_target_ref.name.as_str(),
    );
    if let (Some(path), Some(rescale)) = (&path, decision.rescale.clone()) {
        if let Ok(pods) = &seen.pods
            && rescale.to < rescale.from
        {
            // Record which pods have load, so that the scale-down deletes idle pods first.
            shared.signals.busy_pods.record_load(pods, &decision.loaded);
        }
        // Before scaling to zero, write the `ScaledToZero` condition. In the opposite order, if the
        // leader failed between the two writes, the next leader could assume that a user had scaled
        // the target to zero, and would never wake the target. `rescale` also annotates the target,
        // but some kinds of target do not store that annotation.
        let result = match rescale.to {
            0 => write_status(shared, &hpa, &decision, &kept.history).await,
            _ => Ok(()),
        };
        let result = match result {
            Ok(()) => {
                api::rescale(&*shared.api, shared.epoch, path, target, rescale.to, None).await
            }
            failed => failed,
        };
        if result.is_ok() {
            tracing::info!(autoscaler = %name, from = rescale.from, to = rescale.to, why = rescale.why, "rescaled");
            kept.changed(at, rescale.to - rescale.from);
            kept.history.add(now, rescale.to - rescale.from);
        }
        decision.record_rescale(result.map_err(|error| error.to_string()));
    } else if let (Some(path), Ok(scale)) = (&path, &seen.scale) {
        // Restore the target's `caravel.io/autoscaled-to-zero` annotation if it is missing. Release
        // 0.4 did not write it, and `kubectl replace` removes it. `has_annotated` limits this to
        // one successful write, because some targets drop the annotation.
        let lacks_annotation = scale.spec_replicas == 0
            && !scale.is_autoscaled_to_zero
            && status::is_scaled_to_zero(&hpa);
        kept.has_annotated &= lacks_annotation;
        if lacks_annotation && !kept.has_annotated {
            let version = scale.resource_version.as_deref();
            let written = api::rescale(&*shared.api, shared.epoch, path, target, 0, version).await;
            kept.has_annotated = written.is_ok();
        }
    }
    shared.timelines.record(&hpa, &decision, now.as_second());
    report(shared, &hpa, &decision, &kept.history).await;
    let is_growing = decision
        .rescale
        .as_ref()
        .is_some_and(|rescale| rescale.to > 0);
    // A sleeping target that has requests waiting, or is being scaled up, is checked again soon.
    let next = if kept.draining.is_some() {
        DRAIN
    } else if decision.sleep.is_asleep && (shared.signals.is_in_use(name) || is_growing) {
        SIGNAL_GAP
    } else {
        next_delay(&seen, shared.tuning.period, clock::now())
    };
    Some(Evaluated { memory, next })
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
    for note in &decision.notes {
        emit(note.warning, note.reason, &note.message);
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
    // A status update also writes annotations, which may have changed while the metrics were read. So start from the
    // newest object.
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
    let annotations_changed = history.store(&mut new) | decision.sleep.store(&mut new);
    if !annotations_changed && status::has_status(&newest, decision.status()) {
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

/// The delay until the next evaluation. The evaluation is timed for just after the oldest pod
/// sample is renewed, so that a new sample is used at once and not up to a period later. Nodes
/// measure at different times, so the delay is at least a third of a period. Without pod samples it
/// is one period. Jitter keeps the autoscalers from being evaluated all at once.
fn next_delay(seen: &Observed, period: Duration, now: Timestamp) -> Duration {
    let samples = seen.readings.iter().filter_map(|reading| match reading {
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
