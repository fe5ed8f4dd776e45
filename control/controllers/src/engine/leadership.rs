//! What all controllers share during one leadership.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectName, clock, time};
use caravel_store::{Epoch, Store};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::engine::action::Plan;
use crate::engine::controller::{Controller, ReconcileContext};
use crate::engine::events::EventRecord;
use crate::engine::executor::Executor;
use crate::engine::offload::Offload;
use crate::engine::outcomes::Outcomes;
use crate::engine::revision_clock::RevisionClock;
use crate::settings::Settings;

/// How often to check whether nodes can write at all, and whether the clock was set.
const TICK: Duration = Duration::from_secs(1);
/// A reconcile that takes this long marks its namespace as slow.
const SLOW: Duration = Duration::from_millis(50);
const SLOW_FOR: Duration = Duration::from_secs(10);

pub(super) struct Leadership {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    pub settings: Settings,
    pub epoch: Epoch,
    pub since: Timestamp,
    pub sightings: RevisionClock,
    pub offload: Offload,
    /// Until when each namespace counts as slow.
    pub slow: Mutex<BTreeMap<String, Instant>>,
    pub events: mpsc::Sender<EventRecord>,
    /// Signals that the clock was set, which moves every time that a key waits for.
    pub clock_set: watch::Sender<()>,
}

impl Leadership {
    /// No node is silent while none can write: without a majority, or with full disks. Afterwards each has its whole time again.
    pub async fn watch_clocks(self: Arc<Self>) {
        loop {
            // Read before the clock, so that no revision counts as seen before it existed.
            let revision = self.store.snapshot().revision();
            let now = Instant::now();
            if self.store.takes_writes() {
                self.sightings.note(revision, now);
            } else {
                self.sightings.forgive(now);
            }
            self.slow.lock().retain(|_, until| *until > now);
            let before = clock::Reading::new(clock::system());
            sleep(TICK).await;
            if !clock::agree(before.now(), clock::system()) {
                self.clock_set.send_replace(());
            }
        }
    }

    /// Reconciles a key. `None` if that fails or panics.
    pub fn decide(
        &self,
        controller: &Controller,
        cluster: &Cluster,
        key: &ObjectName,
        last: &Outcomes,
    ) -> Option<Plan> {
        let (at, now) = (Instant::now(), time::now());
        self.sightings.note(cluster.revision(), at);
        let context = ReconcileContext {
            last,
            now,
            settings: &self.settings,
            since: self.since,
            seen: &|revision| {
                let age = self.sightings.age(revision, at).as_secs();
                time::after(now, -i64::try_from(age).unwrap_or(i64::MAX))
            },
        };
        let result = catch_unwind(AssertUnwindSafe(|| {
            (controller.reconcile)(cluster, key, &context)
        }));
        if at.elapsed() >= SLOW {
            self.slow
                .lock()
                .insert(key.namespace.clone(), Instant::now() + SLOW_FOR);
        }
        match result {
            Ok(Ok(plan)) => return Some(plan),
            Ok(Err(error)) => {
                tracing::error!(controller = controller.name, %key, %error, "cannot reconcile")
            }
            Err(_) => {
                tracing::error!(controller = controller.name, %key, "the reconcile panicked; this is a bug");
                self.settings.metrics.progress.record_panic();
            }
        }
        None
    }
}
