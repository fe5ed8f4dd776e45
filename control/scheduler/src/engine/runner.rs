//! The scheduling loop: watches pods and nodes, schedules one pod at a time, and keeps several binds in flight.
//!
//! Runs only while this replica leads, under that leadership's epoch. The only place of this crate that spawns.

use std::sync::Arc;
use std::time::Duration;

use caravel_api::Kind;
use caravel_controllers::{Executor, engine::recorder};
use caravel_store::{Event, EventKind, Gone, Store, Watch, WatchError, WatchItem};
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use tokio::sync::mpsc;
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::engine::executor::{AsScheduler, StepExecutor};
use crate::engine::step::Outcome;
use crate::engine::window::Window;
use crate::metrics::Metrics;
use crate::scheduler::Scheduler;

/// Pods looked at before changes are looked at again.
const IN_A_ROW: usize = 32;
const IN_A_ROW_AT_MOST: Duration = Duration::from_millis(10);
const WATCH_AGAIN: Duration = Duration::from_millis(200);

/// Schedules while this replica leads, until `cancel`.
pub async fn run(
    store: Store,
    executor: Arc<dyn Executor>,
    config: Arc<Config>,
    metrics: Arc<Metrics>,
    cancel: CancellationToken,
) {
    let mut leadership = store.leadership();
    loop {
        let epoch = *leadership.borrow_and_update();
        let mut leader_tasks = JoinSet::new();
        if let Some(epoch) = epoch {
            let (events, records) = mpsc::channel(recorder::WAITING);
            leader_tasks.spawn(recorder::record(
                store.clone(),
                Arc::new(AsScheduler(executor.clone())),
                epoch,
                records,
            ));
            leader_tasks.spawn(schedule(StepExecutor {
                store: store.clone(),
                executor: executor.clone(),
                config: config.clone(),
                metrics: metrics.clone(),
                epoch,
                events,
                turns: Arc::default(),
            }));
        }
        let ended = tokio::select! {
            () = cancel.cancelled() => true,
            changed = leadership.changed() => changed.is_err(),
            never = metrics.progress.watch(&mut leader_tasks) => match never {},
        };
        leader_tasks.shutdown().await;
        if ended {
            return;
        }
    }
}

/// A pod and the outcome of its step.
type StepResult = (Arc<Pod>, Outcome);

struct Watches {
    pods: Watch,
    nodes: Watch,
    namespaces: Watch,
    storage: Vec<Watch>,
    devices: Vec<Watch>,
}

async fn schedule(context: StepExecutor) {
    loop {
        let mut scheduler = Scheduler::new(context.config.clone(), context.metrics.clone());
        match begin(&context, &mut scheduler).await {
            Ok(mut watches) => {
                context.metrics.progress.record_run();
                let mut writes = JoinSet::new();
                // Tenants choose how long attempts and changes take.
                let scheduling = work(&context, &mut scheduler, &mut watches, &mut writes);
                if caravel_host::offload(scheduling).await.is_err() {
                    tracing::warn!(
                        "the scheduler fell behind the store's changes and looks at everything again"
                    );
                }
                // An abandoned allocation could be committed after the next snapshot, and its devices be chosen again.
                let mut left = scheduler.claim_writes();
                while left > 0
                    && let Some(ended) = writes.join_next().await
                {
                    left -= usize::from(matches!(ended, Ok((_, Outcome::Claimed(_)))));
                }
            }
            Err(error) => {
                tracing::debug!(?error, "the scheduler cannot watch yet");
                sleep(WATCH_AGAIN).await;
            }
        }
    }
}

/// Everything there is, and what changes after it. Nodes first: pods are placed on them.
async fn begin(context: &StepExecutor, scheduler: &mut Scheduler) -> Result<Watches, WatchError> {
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
            let write = writes.spawn(context.clone().carry_out(step));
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
        Ok((_, (pod, outcome))) => {
            scheduler.ended(&pod, outcome, &context.store.snapshot(), Instant::now())
        }
        Err(error) => tracing::error!(%error, "a write ended badly"),
    }
}

#[cfg(test)]
mod tests;
