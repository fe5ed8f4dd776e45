//! One watch of the whole state for all controllers: each change is turned into the keys that it concerns.

use std::collections::{BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{KeyRange, ObjectName};
use caravel_store::{EventKind, Store, WatchItem};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::coop::consume_budget;

use crate::cluster::Cluster;
use crate::controller::{Changed, Controller, Wake};

/// Before a watch that was refused is asked for again.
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
        loop {
            let snapshot = store.snapshot();
            let cluster = Cluster::from(snapshot.clone());
            let Ok(mut watch) = store.watch(KeyRange::all(), cluster.revision()).await else {
                tokio::time::sleep(WATCH_AGAIN).await;
                continue;
            };
            for entry in snapshot.list(&KeyRange::all()).collect::<Vec<_>>() {
                self.tell(&Changed {
                    entry,
                    previous: None,
                    deleted: false,
                    cluster: &cluster,
                });
                consume_budget().await;
            }
            drop((snapshot, cluster));
            while let Ok(item) = watch.next().await {
                if let WatchItem::Event(event) = item {
                    self.tell(&Changed {
                        entry: &event.entry,
                        previous: event.previous.as_ref(),
                        deleted: event.kind == EventKind::Deleted,
                        cluster: &store.snapshot().into(),
                    });
                }
                consume_budget().await;
            }
        }
    }

    fn tell(&self, changed: &Changed<'_>) {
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
