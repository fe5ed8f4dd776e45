//! The scheduling loop: watches pods and nodes, schedules one pod at a time, and keeps several binds in flight.
//!
//! Runs only while this replica leads, under that leadership's epoch. The only place of this crate that spawns.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{Kind, ObjectName};
use caravel_controllers::engine::action::name_of;
use caravel_controllers::{Executor, engine::recorder};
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

use crate::config::Config;
use crate::engine::executor::{AsScheduler, StepExecutor};
use crate::engine::reporting;
use crate::engine::step::Outcome;
use crate::engine::window::Window;
use crate::metrics::Metrics;
use crate::scheduler::Scheduler;

/// Pods looked at before changes are looked at again.
const IN_A_ROW: usize = 32;
const IN_A_ROW_AT_MOST: Duration = Duration::from_millis(10);
const WATCH_AGAIN: Duration = Duration::from_millis(200);
/// How long other pods' writes may finish after a panic.
const FINISH_WRITES: Duration = Duration::from_secs(1);

/// The inputs of the scheduler.
#[derive(Clone)]
pub struct Runner {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    pub config: Arc<Config>,
    pub metrics: Arc<Metrics>,
}

impl Runner {
    /// Schedules for one leadership. It returns only if one of its loops has failed.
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
            turns: Arc::default(),
        };
        tasks.spawn("scheduling", schedule(context));
        tasks.first_end().await
    }
}

/// A pod, and the outcome or the panic of its step.
type StepResult = (Arc<Pod>, std::thread::Result<Outcome>);

struct Watches {
    pods: Watch,
    nodes: Watch,
    namespaces: Watch,
    storage: Vec<Watch>,
    devices: Vec<Watch>,
}

/// Rebuilds the scheduler's state whenever a watch expires or a pod causes a panic. Any other panic fails the component.
async fn schedule(context: StepExecutor) {
    let mut scheduler = Scheduler::new(context.config.clone(), context.metrics.clone());
    loop {
        let mut writes = JoinSet::new();
        let scheduling = until_watch_expires(&context, &mut scheduler, &mut writes);
        let result = AssertUnwindSafe(scheduling).catch_unwind().await;
        // An abandoned allocation could be committed after the next snapshot, and its devices be chosen again.
        let mut left = scheduler.claim_writes();
        while left > 0
            && let Some(ended) = writes.join_next().await
        {
            left -= usize::from(matches!(ended, Ok((_, Ok(Outcome::Claimed(_))))));
        }
        if let Err(panic) = result {
            context.metrics.progress.record_panic();
            let Some(pod) = scheduler.suspect.take() else {
                resume_unwind(panic);
            };
            let finished = async { while writes.join_next().await.is_some() {} };
            _ = timeout(FINISH_WRITES, finished).await;
            quarantine(&context, &mut scheduler, &pod);
        }
        drop(writes);
        scheduler.reset();
        tokio::task::yield_now().await;
    }
}

async fn until_watch_expires(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    writes: &mut JoinSet<StepResult>,
) {
    let mut watches = match begin(context, scheduler).await {
        Ok(watches) => watches,
        Err(error) => {
            tracing::debug!(?error, "the scheduler cannot watch yet");
            return sleep(WATCH_AGAIN).await;
        }
    };
    context.metrics.progress.record_run();
    // Tenants choose how long attempts and changes take.
    let scheduling = work(context, scheduler, &mut watches, writes);
    if caravel_host::offload(scheduling).await.is_err() {
        tracing::warn!(
            "the scheduler fell behind the store's changes and looks at everything again"
        );
    }
}

fn quarantine(context: &StepExecutor, scheduler: &mut Scheduler, name: &ObjectName) {
    let message = "the scheduler panicked on this pod; this is a bug";
    tracing::error!(pod = %name, "{message}");
    let snapshot = context.store.snapshot();
    let key = Pod::resource_type().key(&name.namespace, &name.name);
    if let Some(entry) = snapshot.entry(&key) {
        scheduler
            .quarantine
            .record_panic(&entry, &snapshot, Instant::now());
        if let Ok(pod) = entry.decode::<Pod>() {
            context.emit(reporting::failed(&pod, message));
        }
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
        for pod in scheduler.quarantine.release() {
            scheduler.pod_changed(&pod, false, &snapshot, now);
        }
    }
}

/// Everything there is, and what changes after it. Nodes first: pods are placed on them.
async fn begin(context: &StepExecutor, scheduler: &mut Scheduler) -> Result<Watches, WatchError> {
    let _round = caravel_supervisor::busy();
    let snapshot = context.store.snapshot();
    let watch = async |range| context.store.watch(range, snapshot.revision()).await;
    let mut storage = Vec::new();
    for resource_type in [
        PersistentVolumeClaim::resource_type(),
        PersistentVolume::resource_type(),
        StorageClass::resource_type(),
        CSIDriver::resource_type(),
        CSINode::resource_type(),
        CSIStorageCapacity::resource_type(),
        VolumeAttachment::resource_type(),
    ] {
        storage.push(watch(resource_type.prefix(None)).await?);
    }
    let now = Instant::now();
    let mut devices = Vec::new();
    for resource_type in [
        ResourceClaim::resource_type(),
        ResourceSlice::resource_type(),
        DeviceClass::resource_type(),
        DeviceTaintRule::resource_type(),
    ] {
        devices.push(watch(resource_type.prefix(None)).await?);
        for entry in snapshot.list(&resource_type.prefix(None)) {
            scheduler.devices_changed(entry, false, &snapshot, now);
        }
    }
    let watches = Watches {
        pods: watch(Pod::resource_type().prefix(None)).await?,
        nodes: watch(Node::resource_type().prefix(None)).await?,
        namespaces: watch(Namespace::resource_type().prefix(None)).await?,
        storage,
        devices,
    };
    caravel_host::blocking(|| {
        for entry in snapshot.list(&Node::resource_type().prefix(None)) {
            scheduler.node_changed(entry, false, now);
        }
        for entry in snapshot.list(&Pod::resource_type().prefix(None)) {
            scheduler.pod_changed(entry, false, &snapshot, now);
        }
    });
    Ok(watches)
}

async fn work(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    watches: &mut Watches,
    writes: &mut JoinSet<StepResult>,
) -> Result<(), Gone> {
    let mut window = Window::new();
    loop {
        catch_up(context, scheduler, watches)?;
        while let Some(wrote) = writes.try_join_next_with_id() {
            ended(context, scheduler, &mut window, wrote);
        }
        retry_quarantined(context, scheduler);
        scheduler.flush(Instant::now());
        let idle = schedule_some(context, scheduler, writes, &mut window);
        scheduler.publish_metrics();
        if !idle && !window.is_full(Instant::now()) {
            tokio::task::yield_now().await;
            continue;
        }
        let opens = window.opens_at().filter(|_| !idle);
        let due = (scheduler.next_due().into_iter().chain(opens).min())
            .unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        tokio::select! {
            item = watches.pods.next() => if let WatchItem::Event(event) = item? {
                scheduler.pod_changed(&event.entry, event.kind == EventKind::Deleted, &context.store.snapshot(), Instant::now());
            },
            item = watches.nodes.next() => if let WatchItem::Event(event) = item? {
                scheduler.node_changed(&event.entry, event.kind == EventKind::Deleted, Instant::now());
            },
            item = watches.namespaces.next() => if let WatchItem::Event(event) = item? && changes_labels(&event) {
                namespaces_changed(context, scheduler);
            },
            item = next_of(&mut watches.storage) => storage_changed(context, scheduler, item?),
            item = next_of(&mut watches.devices) => devices_changed(context, scheduler, item?),
            Some(wrote) = writes.join_next_with_id(), if !writes.is_empty() => ended(context, scheduler, &mut window, wrote),
            () = sleep_until(due) => {}
        }
    }
}

async fn next_of(watches: &mut [Watch]) -> Result<WatchItem, Gone> {
    let all = watches.iter_mut().map(|it| Box::pin(it.next()));
    futures::future::select_all(all).await.0
}

fn storage_changed(context: &StepExecutor, scheduler: &mut Scheduler, item: WatchItem) {
    if let WatchItem::Event(event) = item {
        scheduler.storage_changed(&event.entry, &context.store.snapshot(), Instant::now());
    }
}

fn changes_labels(event: &Event) -> bool {
    let before = event.previous.as_ref().map(|entry| &entry.meta.labels);
    before != Some(&event.entry.meta.labels)
}

fn namespaces_changed(context: &StepExecutor, scheduler: &mut Scheduler) {
    let snapshot = context.store.snapshot();
    caravel_host::blocking(|| scheduler.namespaces_changed(&snapshot, Instant::now()));
}

fn devices_changed(context: &StepExecutor, scheduler: &mut Scheduler, item: WatchItem) {
    if let WatchItem::Event(event) = item {
        let deleted = event.kind == EventKind::Deleted;
        scheduler.devices_changed(
            &event.entry,
            deleted,
            &context.store.snapshot(),
            Instant::now(),
        );
    }
}

/// Takes in what has changed already.
fn catch_up(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    watches: &mut Watches,
) -> Result<(), Gone> {
    while let Some(event) = watches.nodes.try_next()? {
        scheduler.node_changed(
            &event.entry,
            event.kind == EventKind::Deleted,
            Instant::now(),
        );
    }
    for watch in &mut watches.storage {
        while let Some(event) = watch.try_next()? {
            storage_changed(context, scheduler, WatchItem::Event(event));
        }
    }
    for watch in &mut watches.devices {
        while let Some(event) = watch.try_next()? {
            devices_changed(context, scheduler, WatchItem::Event(event));
        }
    }
    let mut relabelled = false;
    while let Some(event) = watches.namespaces.try_next()? {
        relabelled |= changes_labels(&event);
    }
    if relabelled {
        namespaces_changed(context, scheduler);
    }
    let mut snapshot = None;
    while let Some(event) = watches.pods.try_next()? {
        let snapshot = snapshot.get_or_insert_with(|| context.store.snapshot());
        scheduler.pod_changed(
            &event.entry,
            event.kind == EventKind::Deleted,
            snapshot,
            Instant::now(),
        );
    }
    Ok(())
}

/// Attempts some pods. True when the queue is empty.
fn schedule_some(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    writes: &mut JoinSet<StepResult>,
    window: &mut Window<Id>,
) -> bool {
    let snapshot = context.store.snapshot();
    let until = Instant::now() + IN_A_ROW_AT_MOST;
    let mut steps = 0;
    while steps < IN_A_ROW && !window.is_full(Instant::now()) {
        let began = Instant::now();
        if let Some(step) = scheduler.next_step() {
            let pod = step.pod.clone();
            let write = AssertUnwindSafe(context.clone().carry_out(step)).catch_unwind();
            let write = writes.spawn(write.map(|result| (pod, result.map(|(_, outcome)| outcome))));
            window.start(write.id(), began);
            steps += 1;
        } else if began > until {
            break;
        } else if let Some(pod) = scheduler.attempt_next(&snapshot, began) {
            scheduler.charge(&pod.namespace, began.elapsed(), Instant::now());
        } else {
            return true;
        }
    }
    false
}

fn ended(
    context: &StepExecutor,
    scheduler: &mut Scheduler,
    window: &mut Window<Id>,
    wrote: Result<(Id, StepResult), JoinError>,
) {
    window.finish(&wrote.as_ref().map_or_else(JoinError::id, |(id, _)| *id));
    match wrote {
        Ok((_, (pod, outcome))) => scheduler.on_pod(name_of(&*pod), |scheduler| {
            // Only a rebuild frees all that a step without an outcome holds.
            let outcome = outcome.unwrap_or_else(|panic| resume_unwind(panic));
            scheduler.ended(&pod, outcome, &context.store.snapshot(), Instant::now());
        }),
        Err(error) => tracing::error!(%error, "a write ended badly"),
    }
}

#[cfg(test)]
mod tests;
