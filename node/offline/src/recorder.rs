//! Keeps a node's offline cache up to date while an API server is reachable. The cache is a file of
//! API objects, from which the node can start its pods without a server. The file is written only
//! after a change, and at a limited rate.
//!
//! A [`Source`] is something to cache, such as the list of Services or one Secret. The [`Snapshot`]
//! in memory has one section of objects for each source.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use caravel_client::fence::Cluster;
use caravel_client::{Config, connect};
use caravel_exporter::warnings::Warning;
use caravel_host::blocking;
use futures::StreamExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::StreamMap;
use tokio_util::sync::CancellationToken;

use crate::file::{CAPACITY, CacheFile, Owner};
use crate::follow::{Changes, Clients};
use crate::shares;
use crate::snapshot::{Change, Effect, Snapshot};
use crate::source::{ESSENTIAL, Source, wanted};

const TICK: Duration = Duration::from_millis(500);
/// The delay before a write, so that a new pod's references and endpoints are included in it.
const DEBOUNCE: Duration = Duration::from_secs(2);
const WRITE_EVERY: Duration = Duration::from_secs(10);
/// The shorter write interval after a pod was removed or a NetworkPolicy changed. Until the write,
/// a node that started from the file would run the removed pod, or enforce the old policy.
const URGENT_EVERY: Duration = Duration::from_secs(2);
/// The maximum number of warnings about namespaces that do not fit into the file.
const MAX_WARNINGS: usize = 20;

#[derive(Clone)]
pub struct Recorder {
    pub file: CacheFile,
    pub node: String,
    /// Returns the cluster that the node belongs to, which changes when the cluster is restored or
    /// reset. The call may block.
    pub cluster: Arc<dyn Fn() -> Option<Cluster> + Send + Sync>,
    pub client: Config,
    pub ingress_client: Config,
    /// The snapshot that was last written to the file, or is about to be written. `None` until an
    /// API server has sent the *essential* sources, without which no pod can start.
    pub synced: watch::Sender<Option<Snapshot>>,
}

impl Recorder {
    /// Records until `shutdown`, and then writes the pending changes.
    pub async fn run(self, shutdown: CancellationToken) -> anyhow::Result<()> {
        let client = |config: &Config| {
            let server = config.servers.first().map_or("", String::as_str);
            connect::multiplexed_client(config, server)
        };
        let clients = Clients {
            node: self.node.clone(),
            own: client(&self.client)?,
            ingress: client(&self.ingress_client)?,
        };
        while !shutdown.is_cancelled() {
            if let Some(cluster) = blocking(|| (self.cluster)()) {
                let node = self.node.clone();
                Box::pin(self.record(&clients, Owner { node, cluster }, &shutdown)).await;
            }
            shutdown.run_until_cancelled(tokio::time::sleep(TICK)).await;
        }
        Ok(())
    }

    /// Records until `shutdown`, or until the node belongs to another cluster.
    ///
    /// Each change from a source's stream is applied to the snapshot at once. All other work is
    /// done once per tick, and one last time at shutdown:
    ///
    /// 1. Start and stop streams, to match the objects that the snapshot's pods refer to.
    /// 2. Ask the `Schedule` whether a write is due.
    /// 3. If so, publish the snapshot in `synced`, and write the part that fits into the file.
    async fn record(&self, clients: &Clients, owner: Owner, shutdown: &CancellationToken) {
        // Start from the previous content, so that a restart loses nothing and rewrites little.
        let previous = match blocking(|| self.file.load(Some(&owner))) {
            Ok(Some(snapshot)) => snapshot,
            Ok(None) | Err(_) => Snapshot::default(),
        };
        let mut state = Recording::new(previous);
        let mut streams = StreamMap::<Source, Changes>::new();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A `Warning` is reported until it is dropped. This one is held while writes fail.
        let mut write_warning = None;
        while !shutdown.is_cancelled() {
            tokio::select! {
                () = shutdown.cancelled() => {}
                _ = ticks.tick() => {}
                Some((source, change)) = streams.next() => {
                    blocking(|| state.apply(source, change));
                    continue;
                }
            }
            let is_same_cluster = blocking(|| {
                let is_same_cluster = (self.cluster)().as_ref() == Some(&owner.cluster);
                if is_same_cluster {
                    state.follow_references(clients, &mut streams);
                    self.write_if_due(&owner, &mut state, &mut write_warning, shutdown);
                }
                is_same_cluster
            });
            if !is_same_cluster {
                return;
            }
        }
    }

    /// Publishes and saves the snapshot if a write is due. It does nothing until all essential
    /// sources have arrived.
    fn write_if_due(
        &self,
        owner: &Owner,
        state: &mut Recording,
        write_warning: &mut Option<Warning>,
        shutdown: &CancellationToken,
    ) {
        if !state.unread_essential.is_empty() {
            return;
        }
        let now = Instant::now();
        // Schedule a write to retry a failed one, or to replace a deleted file.
        if write_warning.is_some() || !self.file.exists() {
            let is_urgent = false;
            state.schedule.changed(now, is_urgent);
        }
        let is_due = state.schedule.take_due(now, shutdown.is_cancelled());
        // The first complete snapshot is published even if the file needs no write.
        if is_due || self.synced.borrow().is_none() {
            self.synced.send_replace(Some(state.snapshot.clone()));
        }
        if is_due {
            self.save(owner, &state.content(), write_warning);
        }
    }

    fn save(&self, owner: &Owner, snapshot: &Snapshot, write_warning: &mut Option<Warning>) {
        let error = self.file.save(owner, snapshot).err();
        *write_warning = error.map(|error| {
            let path = self.file.path.display();
            let message = format!("the offline cache {path} is not saved: {error}");
            if write_warning.is_none() {
                tracing::warn!("{message}");
            }
            let remedy =
                "correct that; the node retries. Until then, only static pods start without a server";
            Warning::problem(message, remedy)
        });
    }
}

/// The state of the recording for one cluster.
struct Recording {
    snapshot: Snapshot,
    /// The essential sources that no server has sent yet.
    unread_essential: BTreeSet<Source>,
    /// Whether the snapshot has changed, so that its pods may refer to other sources than before.
    must_check_references: bool,
    schedule: Schedule,
    /// The warnings about sections that were too large even for the snapshot in memory, by API
    /// path. A warning is reported for as long as it is held here.
    section_warnings: std::collections::BTreeMap<String, Warning>,
    /// The warnings about namespaces that are in the snapshot, but do not fit into the file.
    namespace_warnings: Vec<Warning>,
}

impl Recording {
    fn new(snapshot: Snapshot) -> Self {
        Self {
            snapshot,
            unread_essential: ESSENTIAL.into(),
            must_check_references: true,
            schedule: Schedule::default(),
            section_warnings: Default::default(),
            namespace_warnings: Vec::new(),
        }
    }

    /// Returns the part of the snapshot that fits into the file. The rest stays in memory, so that
    /// an omitted namespace is included again once its objects fit.
    fn content(&mut self) -> Snapshot {
        let (content, left_out) = shares::fit(&self.snapshot, CAPACITY);
        self.namespace_warnings.clear();
        for namespace in left_out.into_iter().take(MAX_WARNINGS) {
            let message =
                format!("the offline cache is full, and leaves out the namespace {namespace}");
            let remedy = "its pods will not start without a server: delete or shrink its Ingresses, Services, NetworkPolicies or pods";
            self.namespace_warnings
                .push(Warning::problem(message, remedy));
        }
        content
    }

    fn apply(&mut self, source: Source, change: Change) {
        self.unread_essential.remove(&source);
        let path = source.path();
        let effect = self.snapshot.apply(&path, change);
        if effect == Effect::Unchanged {
            return;
        }
        if effect == Effect::OverBudget {
            let message = format!("the offline cache has no room for {path}");
            let remedy = "the pods that use it will not start without a server: make their ConfigMaps and Secrets smaller";
            self.section_warnings
                .insert(path, Warning::problem(message, remedy));
        } else {
            self.section_warnings.remove(&path);
        }
        let is_pod_removed = source == Source::Pods && effect == Effect::Shrunk;
        let is_urgent = source == Source::Policies || is_pod_removed;
        self.schedule.changed(Instant::now(), is_urgent);
        self.must_check_references = true;
    }

    /// Starts and stops watch streams to match the sources that the node's pods need,
    /// and drops the sections that no pod refers to any more.
    fn follow_references(&mut self, clients: &Clients, streams: &mut StreamMap<Source, Changes>) {
        if !self.must_check_references {
            return;
        }
        self.must_check_references = false;
        let mut needed = wanted(&self.snapshot, &clients.node);
        let paths = BTreeSet::from_iter(needed.iter().map(Source::path));
        self.snapshot.0.retain(|path, _| paths.contains(path));
        self.section_warnings.retain(|path, _| paths.contains(path));
        // After this loop, `needed` has only the sources that have no stream yet.
        for source in Vec::from_iter(streams.keys().cloned()) {
            let is_needed = needed.remove(&source);
            if !is_needed {
                streams.remove(&source);
            }
        }
        for source in needed {
            let changes = clients.follow(&source);
            streams.insert(source, changes);
        }
    }
}

/// Decides when to write the file. It does no I/O.
#[derive(Default)]
struct Schedule {
    changed_at: Option<Instant>,
    is_urgent: bool,
    written_at: Option<Instant>,
}

impl Schedule {
    fn changed(&mut self, now: Instant, is_urgent: bool) {
        self.changed_at.get_or_insert(now);
        self.is_urgent |= is_urgent;
    }

    /// Whether a write is due. If so, the pending changes are marked as written.
    fn take_due(&mut self, now: Instant, is_exiting: bool) -> bool {
        let Some(changed_at) = self.changed_at else {
            return false;
        };
        let has_elapsed_since_write = |period| self.written_at.is_none_or(|at| now >= at + period);
        let is_due_urgently = self.is_urgent && has_elapsed_since_write(URGENT_EVERY);
        let is_due_normally = now >= changed_at + DEBOUNCE && has_elapsed_since_write(WRITE_EVERY);
        let is_due = is_exiting || is_due_urgently || is_due_normally;
        if is_due {
            *self = Self {
                written_at: Some(now),
                ..Self::default()
            };
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_of_the_offline_cache_are_debounced() {
        // Columns: the seconds at which changes occur, whether they are urgent, and the seconds of
        // the expected writes.
        for (changes, is_urgent, expected) in [
            (0..0, false, &[][..]),
            // The first write waits for `DEBOUNCE`, and later ones for `WRITE_EVERY`.
            (0..2, false, &[2]),
            (0..20, false, &[2, 12, 22]),
            // An urgent change is written at once, but at most once per `URGENT_EVERY`.
            (0..1, true, &[0]),
            (0..6, true, &[0, 2, 4, 6]),
        ] {
            let start = Instant::now();
            let mut schedule = Schedule::default();
            let writes = (0..60).filter(|second| {
                let now = start + Duration::from_secs(*second);
                if changes.contains(second) {
                    schedule.changed(now, is_urgent);
                }
                schedule.take_due(now, false)
            });
            assert_eq!(Vec::from_iter(writes), expected, "{changes:?}");
        }
    }

    #[test]
    fn a_pending_change_is_written_on_exit() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        assert!(!schedule.take_due(now, true));
        schedule.changed(now, false);
        assert!(!schedule.take_due(now, false) && schedule.take_due(now, true));
    }
}
