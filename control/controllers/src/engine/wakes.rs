//! Watches the whole store once for all controllers, and tells each controller which objects to
//! reconcile.
//!
//! A *wake* is a controller's event handler: it maps a changed object to the keys (namespaces and
//! names) to reconcile. Each change is passed to the wakes for its kind, and the keys that they
//! return are put into their controller's *inbox*, from which the controller's loop collects them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{KeyRange, ObjectName, Revision};
use caravel_store::{Event, EventKind, Snapshot, Store, Watch, WatchItem};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, Wake};
use crate::engine::offload::Offload;
use crate::engine::pacer::Pacer;

/// The maximum number of watch events that one call on a blocking thread handles.
const BATCH: usize = 256;
/// Under sustained load, changes are collected for this long before they are dispatched together.
const INTERVAL: Duration = Duration::from_millis(10);
/// The delay before a refused watch is retried.
const WATCH_AGAIN: Duration = Duration::from_millis(200);
/// `Offload` shares its threads fairly between namespaces. Dispatching belongs to none of them.
const NO_NAMESPACE: &str = "";
/// The key in [`Wakes`] of the wakes that handle all kinds.
const ALL_KINDS: &str = "";

/// The keys that a controller's loop has not collected yet. It is a set, so the number of objects
/// bounds its size.
#[derive(Default)]
pub(crate) struct Inbox {
    keys: Mutex<BTreeSet<ObjectName>>,
    filled: Notify,
}

impl Inbox {
    pub async fn take(&self) -> BTreeSet<ObjectName> {
        self.filled.notified().await;
        std::mem::take(&mut self.keys.lock())
    }
}

/// A wake, and the inbox of its controller.
struct Subscription {
    wake: &'static Wake,
    inbox: Arc<Inbox>,
}

/// The wakes of all controllers, by the prefix under which their kind is stored.
#[derive(Default)]
pub(crate) struct Wakes(HashMap<String, Vec<Subscription>>);

impl Wakes {
    pub fn subscribe(&mut self, controller: &'static Controller) -> Arc<Inbox> {
        let inbox = Arc::<Inbox>::default();
        for wake in controller.wakes {
            let prefix = match (wake.kind)() {
                Some(kind) => kind.prefix(None).start.as_str().to_owned(),
                None => ALL_KINDS.to_owned(),
            };
            self.0.entry(prefix).or_default().push(Subscription {
                wake,
                inbox: inbox.clone(),
            });
        }
        inbox
    }

    /// Dispatches changes for ever. At the start, and whenever the watch has fallen behind, every
    /// object counts as changed. `on_revision` is called with the store's revision before each
    /// batch of events.
    pub async fn follow(self, store: Store, on_revision: impl Fn(Revision)) {
        let wakes = Arc::new(self);
        let offload = Offload::new();
        loop {
            let snapshot = store.snapshot();
            let Ok(mut watch) = store.watch(KeyRange::all(), snapshot.revision()).await else {
                tokio::time::sleep(WATCH_AGAIN).await;
                continue;
            };
            let existing_objects = wakes.clone().dispatch_existing(snapshot, &offload);
            let new_events = wakes.dispatch_watched(&mut watch, &store, &offload, &on_revision);
            // Run both concurrently: in a large cluster, the watch would otherwise expire during
            // the pass over all objects.
            tokio::join!(biased; existing_objects, new_events);
        }
    }

    /// Dispatches every object in `snapshot`, on a blocking thread.
    async fn dispatch_existing(self: Arc<Self>, snapshot: Snapshot, offload: &Offload) {
        // The supervisor reports a stall if this guard is held for too long.
        let _stall_guard = caravel_supervisor::busy();
        let work = move || self.dispatch_all(&snapshot);
        // The only error is a panic, and the panics of wakes are already caught.
        let _ = offload.run(NO_NAMESPACE, work).await;
    }

    /// Dispatches batches of events on a blocking thread, until the watch ends.
    async fn dispatch_watched(
        self: &Arc<Self>,
        watch: &mut Watch,
        store: &Store,
        offload: &Offload,
        on_revision: &impl Fn(Revision),
    ) {
        let mut pacer = Pacer::new(INTERVAL);
        while let Some(events) = next_batch(watch).await {
            let is_behind = events.len() == BATCH;
            let stall_guard = caravel_supervisor::busy();
            let wakes = Arc::clone(self);
            let cluster = Cluster::from(store.snapshot());
            on_revision(cluster.revision());
            let work = move || wakes.dispatch_events(&events, &cluster);
            let _ = offload.run(NO_NAMESPACE, work).await;
            drop(stall_guard);
            if !is_behind {
                pacer.pause().await;
            }
        }
    }

    fn dispatch_all(&self, snapshot: &Snapshot) {
        let cluster = &Cluster::from(snapshot.clone());
        let entries = snapshot.list(&KeyRange::all());
        let mut changes = entries
            .map(|entry| Changed {
                entry,
                previous: None,
                deleted: false,
                cluster,
            })
            .peekable();
        while changes.peek().is_some() {
            self.dispatch(changes.by_ref().take(BATCH));
        }
    }

    fn dispatch_events(&self, events: &[Arc<Event>], cluster: &Cluster) {
        self.dispatch(events.iter().map(|event| Changed {
            entry: &event.entry,
            previous: event.previous.as_ref(),
            deleted: event.kind == EventKind::Deleted,
            cluster,
        }));
    }

    /// Runs the wakes for changes that share one cluster state.
    fn dispatch<'a>(&self, changes: impl Iterator<Item = Changed<'a>>) {
        let mut by_kind = BTreeMap::<&str, Vec<Changed<'a>>>::new();
        for changed in changes {
            by_kind
                .entry(changed.entry.key.kind_prefix())
                .or_default()
                .push(changed);
        }
        for (kind_prefix, changes_of_kind) in by_kind {
            self.dispatch_kind(kind_prefix, &changes_of_kind);
        }
    }

    /// Runs the wakes for one or more changes of one kind. The keys are collected first, so that
    /// each wake locks its inbox only once.
    fn dispatch_kind(&self, kind_prefix: &str, changes: &[Changed<'_>]) {
        let cluster = changes[0].cluster;
        let for_this_kind = self.0.get(kind_prefix).into_iter().flatten();
        let for_all_kinds = self.0.get(ALL_KINDS).into_iter().flatten();
        let mut collected: Vec<(&Subscription, BTreeSet<ObjectName>)> = Vec::new();
        for subscription in for_this_kind.chain(for_all_kinds) {
            // A wake built with `if_any::<K>()` is skipped while no object of the kind `K` exists.
            if subscription.wake.applies(cluster) {
                collected.push((subscription, BTreeSet::new()));
            }
        }
        for changed in changes {
            for (subscription, keys) in &mut collected {
                keys.extend(run_wake(subscription.wake, changed));
            }
        }
        for (subscription, keys) in collected {
            if !keys.is_empty() {
                subscription.inbox.keys.lock().extend(keys);
                subscription.inbox.filled.notify_one();
            }
        }
    }
}

/// Returns the keys that `wake` maps a change to. A panic is caught, because one controller's bug
/// must not stop the others.
fn run_wake(wake: &Wake, changed: &Changed<'_>) -> Vec<ObjectName> {
    match catch_unwind(AssertUnwindSafe(|| (wake.keys)(changed))) {
        Ok(keys) => keys,
        Err(_) => {
            tracing::error!(key = %changed.entry.key, "a controller's event handler panicked; this is a bug");
            Vec::new()
        }
    }
}

/// Waits for an event, and returns it with any further ones that are already available. Returns
/// `None` when the watch has ended.
async fn next_batch(watch: &mut Watch) -> Option<Vec<Arc<Event>>> {
    let mut events = Vec::new();
    while events.is_empty() {
        if let WatchItem::Event(event) = watch.next().await.ok()? {
            events.push(event);
        }
    }
    while events.len() < BATCH
        && let Some(event) = watch.try_next().ok()?
    {
        events.push(event);
    }
    Some(events)
}

#[cfg(test)]
mod tests;
