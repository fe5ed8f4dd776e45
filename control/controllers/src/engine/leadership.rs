//! The state that all controllers share for as long as this server is the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::{ObjectName, clock, time};
use caravel_store::{Epoch, Store};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::engine::controller::{Controller, ReconcileContext};
use crate::engine::events::EventRecord;
use crate::engine::offload::Offload;
use crate::engine::revision_clock::RevisionClock;
use crate::engine::writes::action::Plan;
use crate::engine::writes::executor::Executor;
use crate::engine::writes::outcomes::Outcomes;
use crate::settings::Settings;

/// How often to check whether the store accepts writes, and whether the system clock has jumped.
const TICK: Duration = Duration::from_secs(1);
/// A reconcile that takes this long marks its namespace as slow.
const SLOW: Duration = Duration::from_millis(50);
/// How long a namespace stays marked as slow.
const SLOW_FOR: Duration = Duration::from_secs(10);

pub(super) struct Leadership {
    pub store: Store,
    pub executor: Arc<dyn Executor>,
    pub settings: Settings,
    /// This leader's term. Writes carry it, and are refused once another leader has begun.
    pub epoch: Epoch,
    /// When this server became the leader.
    pub since: Timestamp,
    /// When this leader first saw each revision. Controllers use these times to measure how long
    /// ago a node renewed its Lease.
    pub revision_clock: RevisionClock,
    /// Limits how many blocking threads the controllers use.
    pub offload: Offload,
    /// When each namespace stops being marked as slow. Several reconciles normally run one after
    /// another on one thread. The reconciles of a slow namespace get a thread of their own, so that
    /// they delay no other namespace.
    pub slow_namespaces: Mutex<BTreeMap<String, Instant>>,
    pub events: mpsc::Sender<EventRecord>,
    /// Signals that the system clock has jumped, which invalidates the delays of all requeued keys.
    pub clock_jumped: watch::Sender<()>,
}

impl Leadership {
    /// Records the newest revision in `revision_clock` once a second, and detects jumps of the
    /// system clock.
    ///
    /// While the store has no quorum or its disks are full, nodes cannot renew their Leases. The
    /// ages of all revisions are therefore reset during that time, and each node gets a full grace
    /// period afterwards.
    pub async fn watch_clocks(self: Arc<Self>) {
        loop {
            // Read the revision before the time, so that no revision counts as seen before it
            // existed.
            let revision = self.store.snapshot().revision();
            let now = Instant::now();
            if self.store.takes_writes() {
                self.revision_clock.observe(revision, now);
            } else {
                self.revision_clock.reset_ages(now);
            }
            self.slow_namespaces.lock().retain(|_, until| *until > now);
            let before = clock::Reading::new(clock::trusted());
            sleep(TICK).await;
            // This is the earlier reading plus the monotonic time that has passed since.
            let expected = before.now();
            if !clock::agree(expected, clock::trusted()) {
                self.clock_jumped.send_replace(());
            }
        }
    }

    /// Runs a controller's reconcile function for the object named `key`, and returns the writes
    /// that it plans. Returns `None` if the reconcile fails. `last` holds the outcomes of
    /// the previous writes for `key`.
    pub fn decide(
        &self,
        controller: &Controller,
        cluster: &Cluster,
        key: &ObjectName,
        last: &Outcomes,
    ) -> Option<Plan> {
        let (started, now) = (Instant::now(), time::now());
        self.revision_clock.observe(cluster.revision(), started);
        let context = ReconcileContext {
            last,
            now,
            settings: &self.settings,
            leader_since: self.since,
            first_seen: &|revision| {
                let age = self.revision_clock.age(revision, started).as_secs();
                time::after(now, -i64::try_from(age).unwrap_or(i64::MAX))
            },
        };
        let result = (controller.reconcile)(cluster, key, &context);
        if started.elapsed() >= SLOW {
            self.slow_namespaces
                .lock()
                .insert(key.namespace.clone(), Instant::now() + SLOW_FOR);
        }
        result
            .inspect_err(|error| tracing::error!(controller = controller.name, %key, %error, "cannot reconcile"))
            .ok()
    }
}
