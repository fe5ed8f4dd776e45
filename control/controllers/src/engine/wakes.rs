//! One watch of the whole state for all controllers: each change is turned into the keys that it concerns.

use std::collections::{BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{KeyRange, ObjectName};
use caravel_store::{Event, EventKind, Snapshot, Store, Watch, WatchItem};
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::Cluster;
use crate::engine::controller::{Changed, Controller, Wake};
use crate::engine::offload::Offload;

/// Events handled in one trip to a blocking thread.
const BATCH: usize = 256;
/// The delay before a refused watch is retried.
const WATCH_AGAIN: Duration = Duration::from_millis(200);

/// The keys that one controller has not taken yet. Each stands there once, so the number of objects bounds it.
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

/// By the key prefix of a kind; under the empty one stand those that want every kind.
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

    /// Never returns. After a watch that fell behind, everything counts as changed.
    pub async fn follow(self, store: Store) {
        let wakes = Arc::new(self);
        let offload = Offload::new();
        loop {
            let snapshot = store.snapshot();
            let Ok(mut watch) = store.watch(KeyRange::all(), snapshot.revision()).await else {
                tokio::time::sleep(WATCH_AGAIN).await;
                continue;
            };
            let all = wakes.clone();
            // Panics are caught for each wake.
            let everything = async {
                let _round = caravel_supervisor::busy();
                offload.run("", move || all.dispatch_all(&snapshot)).await
            };
            let changes = async {
                while let Some(events) = next_batch(&mut watch).await {
                    let _round = caravel_supervisor::busy();
                    let wakes = wakes.clone();
                    let cluster = Cluster::from(store.snapshot());
                    let _ = offload
                        .run("", move || wakes.dispatch_events(&events, &cluster))
                        .await;
                }
            };
            // Side by side: in a large cluster, the watch would expire during the pass over everything.
            let _ = tokio::join!(biased; everything, changes);
        }
    }

    fn dispatch_all(&self, snapshot: &Snapshot) {
        let cluster = Cluster::from(snapshot.clone());
        for entry in snapshot.list(&KeyRange::all()) {
            self.dispatch(&Changed {
                entry,
                previous: None,
                deleted: false,
                cluster: &cluster,
            });
        }
    }

    fn dispatch_events(&self, events: &[Arc<Event>], cluster: &Cluster) {
        for event in events {
            self.dispatch(&Changed {
                entry: &event.entry,
                previous: event.previous.as_ref(),
                deleted: event.kind == EventKind::Deleted,
                cluster,
            });
        }
    }

    fn dispatch(&self, changed: &Changed<'_>) {
        let key = &changed.entry.key;
        for (wake, inbox) in [key.kind_prefix(), ""]
            .into_iter()
            .filter_map(|kind| self.0.get(kind))
            .flatten()
        {
            // One controller's bug must not stop the others.
            match catch_unwind(AssertUnwindSafe(|| (wake.keys)(changed))) {
                Ok(keys) if keys.is_empty() => {}
                Ok(keys) => {
                    inbox.keys.lock().extend(keys);
                    inbox.filled.notify_one();
                }
                Err(_) => tracing::error!(%key, "a controller's wake panicked; this is a bug"),
            }
        }
    }
}

/// Waits for an event, and adds those that are ready behind it. `None` when the watch has ended.
async fn next_batch(watch: &mut Watch) -> Option<Vec<Arc<Event>>> {
    let mut events = Vec::new();
    while events.len() < BATCH {
        let item = if events.is_empty() {
            watch.next().await
        } else if let Some(ready) = watch.next().now_or_never() {
            ready
        } else {
            break;
        };
        if let WatchItem::Event(event) = item.ok()? {
            events.push(event);
        }
    }
    Some(events)
}
