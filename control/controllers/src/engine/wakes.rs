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

/// The wakes of all controllers, by the prefix under which their kind is stored. Wakes that handle
/// all kinds are under the empty prefix.
#[derive(Default)]
pub(crate) struct Wakes(HashMap<String, Vec<(&'static Wake, Arc<Inbox>)>>);

impl Wakes {
    pub fn subscribe(&mut self, controller: &'static Controller) -> Arc<Inbox> {
        let inbox = Arc::<Inbox>::default();
        for wake in controller.wakes {
            let prefix = (wake.kind)().map(|kind| kind.prefix(None).start.as_str().to_owned());
            self.0
                .entry(prefix.unwrap_or_default())
                .or_default()
                .push((wake, inbox.clone()));
        }
        inbox
    }

    /// Dispatches changes for ever. At the start, and whenever the watch has fallen behind, every object counts as
    /// changed. `seen` is called with each new revision.
    pub async fn follow(self, store: Store, seen: impl Fn(Revision)) {
        let wakes = Arc::new(self);
        let offload = Offload::new();
        loop {
            let snapshot = store.snapshot();
            let Ok(mut watch) = store.watch(KeyRange::all(), snapshot.revision()).await else {
                tokio::time::sleep(WATCH_AGAIN).await;
                continue;
            };
            let all = wakes.clone();
            // `busy` lets the supervisor detect a stall. `offload.run` uses a blocking thread, and
            // its empty argument means that the work belongs to no namespace.
            let everything = async {
                let _busy = caravel_supervisor::busy();
                offload.run("", move || all.dispatch_all(&snapshot)).await
            };
            let changes = async {
                let mut pacer = Pacer::new(INTERVAL);
                while let Some(events) = next_batch(&mut watch).await {
                    let is_behind = events.len() == BATCH;
                    let busy = caravel_supervisor::busy();
                    let wakes = wakes.clone();
                    let cluster = Cluster::from(store.snapshot());
                    seen(cluster.revision());
                    let _ = offload
                        .run("", move || wakes.dispatch_events(&events, &cluster))
                        .await;
                    drop(busy);
                    if !is_behind {
                        pacer.pause().await;
                    }
                }
            };
            // Run both concurrently: in a large cluster, the watch would otherwise expire during
            // the pass over all objects. The results are ignored, because `dispatch` catches the
            // panics of wakes.
            let _ = tokio::join!(biased; everything, changes);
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

    /// Runs the wakes for changes that share one cluster state. The keys are collected first, so
    /// that each wake's inbox is locked only once for all changes of a kind.
    fn dispatch<'a>(&self, changes: impl Iterator<Item = Changed<'a>>) {
        let mut by_kind = BTreeMap::<&str, Vec<Changed<'a>>>::new();
        for changed in changes {
            by_kind
                .entry(changed.entry.key.kind_prefix())
                .or_default()
                .push(changed);
        }
        for (kind, changes) in by_kind {
            let wakes = [kind, ""]
                .into_iter()
                .filter_map(|kind| self.0.get(kind))
                .flatten();
            // A wake can ask to be skipped while the cluster has no objects that it would enqueue.
            let wakes = wakes.filter(|(wake, _)| wake.applies(changes[0].cluster));
            let mut woken: Vec<_> = wakes
                .map(|(wake, inbox)| (wake, inbox, BTreeSet::new()))
                .collect();
            for changed in &changes {
                for (wake, _, keys) in &mut woken {
                    // One controller's bug must not stop the others.
                    match catch_unwind(AssertUnwindSafe(|| (wake.keys)(changed))) {
                        Ok(more) => keys.extend(more),
                        Err(_) => {
                            tracing::error!(key = %changed.entry.key, "a controller's event handler panicked; this is a bug")
                        }
                    }
                }
            }
            for (_, inbox, keys) in woken.into_iter().filter(|(_, _, keys)| !keys.is_empty()) {
                inbox.keys.lock().extend(keys);
                inbox.filled.notify_one();
            }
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
