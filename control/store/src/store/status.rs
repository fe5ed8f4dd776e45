//! One replica's status, for operators and metrics. The status is read from memory, so reading it
//! never waits.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use caravel_api::Revision;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use super::Store;
use crate::disk::disk_space::{DiskFullAlarm, DiskUsage};
use crate::disk::io::IoHandle;
use crate::objects::entry;
use crate::replication::level::Level;
use crate::store::latency::Counted;

/// A replica's role, log positions, sizes and latencies.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Status {
    pub node_id: u64,
    pub leader: Option<u64>,
    /// Whether this replica is the leader.
    pub leads: bool,
    /// How long this replica has been the leader, accurate to half a second.
    pub led: Option<Duration>,
    pub term: u64,
    pub voters: Vec<u64>,
    pub revision: Revision,
    /// The cluster's feature level (the version of its log entry formats), as far as this replica
    /// has applied the log.
    pub level: Level,
    /// The highest feature level that this replica supports.
    pub supports: Level,
    pub objects: usize,
    /// The index of the last entry in the Raft log.
    pub last_log: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    pub log_bytes: u64,
    /// The estimated bytes of the watch history.
    pub ring_bytes: usize,
    /// Bytes of all objects as JSON.
    pub object_bytes: u64,
    /// The number of leaders that this replica has seen since it started.
    pub leader_changes: u64,
    /// The number of write batches that this replica forwarded to the leader without getting a
    /// response, and whose outcome it then learned from the Raft log.
    pub settled: u64,
    /// How long disk flushes took. Each `Counted` is a histogram.
    pub flushes: Counted,
    /// How long commits took.
    pub commits: Counted,
    /// How long log entries took to become durable on this replica.
    pub appends: Counted,
    /// The number of open watches.
    pub watchers: u64,
    /// How long events waited until a watcher read them.
    pub watch_delays: Counted,
    /// The index of the last entry that Raft's snapshot covers.
    pub snapshot: u64,
    /// The index of the last entry that was removed from the start of the log.
    pub purged: u64,
    /// False once a disk error has stopped this replica.
    pub healthy: bool,
    /// The error message for writes, if this replica's disk is full.
    pub full: Option<String>,
    pub disk: DiskUsage,
    /// How long the current write to the disk has taken so far.
    pub disk_busy: Duration,
    /// On the leader, the round-trip time to each replica whose recent round trips were all slow,
    /// by replica ID.
    pub distant: BTreeMap<u64, Duration>,
}

impl Store {
    /// Returns the bytes of old object versions that stay in memory only because a snapshot, a
    /// response in flight or a lagging watcher still refers to them. Current objects, their cached
    /// serializations and the watch history do not count.
    pub fn superseded(&self) -> u64 {
        let cached = self.inner.shared.watch_cache.old_version_bytes()
            + crate::watch::event::cached_frame_bytes()
            + entry::cache::serialized_bytes();
        let current_and_cached = self.snapshot().state().memory() + cached as u64;
        entry::bytes_in_memory().saturating_sub(current_and_cached)
    }

    /// The cluster's generation: 0 for a new cluster, and higher after each restore or reset.
    pub fn generation(&self) -> u64 {
        let cluster = format!("{:032x}", self.inner.identity.cluster);
        crate::replication::generation::of(self.snapshot().state(), &cluster)
    }

    pub fn status(&self) -> Status {
        let snapshot = self.snapshot();
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        Status {
            node_id: metrics.id,
            leader: metrics.current_leader,
            leads: metrics.state == ServerState::Leader,
            led: self.inner.leader_since.lock().map(|since| since.elapsed()),
            term: metrics.current_term,
            voters: metrics.membership_config.voter_ids().collect(),
            revision: snapshot.revision(),
            level: snapshot.state().level(),
            supports: self.inner.config.supports,
            objects: snapshot.state().count(),
            last_log: metrics.last_log_index.unwrap_or(0),
            applied: metrics.last_applied.map_or(0, |applied| applied.index),
            log_bytes: self.inner.log.tail.lock().total,
            ring_bytes: self.inner.shared.watch_cache.bytes(),
            object_bytes: snapshot.state().bytes(),
            leader_changes: self.inner.leader_changes.load(Ordering::Relaxed),
            settled: self.inner.shared.forwarded.settled(),
            flushes: self.inner.flushes.read(),
            commits: self.inner.commits.read(),
            appends: self.inner.appends.read(),
            watchers: self.inner.shared.watch_cache.watchers(),
            watch_delays: self.inner.shared.watch_cache.delays(),
            snapshot: metrics.snapshot.map_or(0, |snapshot| snapshot.index),
            purged: metrics.purged.map_or(0, |purged| purged.index),
            healthy: metrics.running_state.is_ok() && !self.inner.halt.is_halted(),
            full: self.inner.alarm.as_ref().and_then(DiskFullAlarm::message),
            disk_busy: match &self.inner.io {
                IoHandle::Thread(jobs) => jobs.busy_for(),
                IoHandle::Inline(_) => Duration::ZERO,
                #[cfg(any(test, feature = "test-hooks"))]
                IoHandle::Task(_) => Duration::ZERO,
            },
            distant: match metrics.state {
                ServerState::Leader => self.inner.detector.distant(),
                _ => BTreeMap::new(),
            },
            disk: self
                .inner
                .alarm
                .as_ref()
                .map(DiskFullAlarm::usage)
                .unwrap_or_default(),
        }
    }
}
