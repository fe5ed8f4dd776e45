//! [`Store`], the handle through which a server reads, writes and watches the cluster's state.
//!
//! A write is acknowledged once it is on the disks of a quorum. Reads come from memory and never
//! wait for a disk. Revisions, lists and watches follow upstream's `storage.Interface`, and commits
//! follow etcd. An [`Epoch`] is one leader's term.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use caravel_api::{KeyRange, Revision};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};

use crate::backup::{self, BackupHead};
use crate::disk::disk_space::DiskFullAlarm;
use crate::disk::encryption::Encryptor;
#[cfg(any(test, feature = "test-hooks"))]
use crate::disk::io::simulated::Latency;
use crate::disk::io::{IoHandle, Job};
use crate::disk::keys::KeyRing;
use crate::disk::open::{OpenError, open};
use crate::disk::record::Identity;
use crate::disk::repair::Received;
use crate::objects::snapshot::Snapshot;
use crate::objects::state::Image;
use crate::objects::txn::{CommitError, Committed, Conflict, Epoch, Excess, Txn};
use crate::objects::urgency::Urgency;
use crate::raft::Proposal;
use crate::raft::detector::Detector;
use crate::raft::log::LogStore;
use crate::raft::machine::{Raft, SharedState};
use crate::raft::rollback::RollbackGuard;
use crate::raft::transport::{NoPeers, Transport};
use crate::replication::level::Halt;
use crate::replication::members::{Members, founders};
use crate::replication::peer::Installation;
use crate::replication::propose::Waiting;
use crate::watch::{Watch, WatchError, WatchFilter};
use background::Tasks;
use config::{BackendKind, StoreConfig};
use latency::Durations;

pub mod background;
pub mod config;
mod history;
mod key_rotation;
pub mod latency;
mod level;
mod read;
mod start;
mod status;

pub use read::{NoQuorum, TooNew};
pub use status::Status;

/// The timeout of each stage of a shutdown.
const SHUTDOWN_WITHIN: Duration = Duration::from_secs(10);
/// The bytes that each transaction in flight counts in addition to its size in the log.
const TXN_OVERHEAD_BYTES: usize = 64;

/// One replica of the cluster's state. It is cheap to clone, and stops when the last clone is
/// dropped.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    config: StoreConfig,
    identity: Identity,
    /// The state that readers see, and the watch history.
    shared: Arc<SharedState>,
    raft: Raft,
    members: Members,
    log: LogStore,
    io: IoHandle,
    encryptor: Arc<Encryptor>,
    transport: Arc<dyn Transport>,
    /// Batches the linearizable reads.
    read_rounds: read::Rounds,
    /// The current epoch, while this replica is the leader.
    leadership: watch::Sender<Option<Epoch>>,
    /// The failure detector for the other replicas.
    detector: Arc<Detector>,
    /// Whether this replica is in contact with a quorum. See [`Store::contact`].
    contact: watch::Sender<bool>,
    /// The number of leaders that this replica has seen since it started.
    leader_changes: Arc<AtomicU64>,
    /// When this replica became the leader.
    leader_since: Arc<Mutex<Option<Instant>>>,
    /// Histograms of how long disk flushes, log appends and commits take.
    flushes: Arc<Durations>,
    appends: Arc<Durations>,
    commits: Durations,
    /// The queue of transactions that wait to be proposed to Raft.
    proposer: mpsc::Sender<Waiting>,
    /// These limit the number and the bytes of transactions in flight.
    txn_permits: Arc<Semaphore>,
    byte_permits: Arc<Semaphore>,
    /// The background tasks, which stop when this field is dropped.
    tasks: Tasks,
    /// Resolves when the disk thread has exited.
    disk_ended: Mutex<Option<oneshot::Receiver<()>>>,
    /// Reports a full disk. An in-memory store has no alarm.
    alarm: Option<DiskFullAlarm>,
    /// Signals that this replica has stopped itself after a fatal error.
    halt: Halt,
    /// Restricts this replica's votes in case its disk was rolled back.
    rollback_guard: Arc<RollbackGuard>,
    /// The snapshot installation that is in progress, if any.
    installation: Installation,
    /// Held while the feature level (the version of the log formats) is raised, and while a member
    /// is added. The two must not overlap, because the possible level depends on the members, and a
    /// new member must support the level.
    level_gate: tokio::sync::Mutex<()>,
}

/// Where the disk writer runs.
pub(crate) enum WriterMode {
    /// On a dedicated thread.
    Thread,
    /// Inline in the caller that submits a job, for an in-memory store.
    Inline,
    /// In a task, in simulated time.
    #[cfg(any(test, feature = "test-hooks"))]
    Task(Latency),
}

impl Store {
    /// Opens a replica without a transport to other replicas.
    pub async fn open(config: StoreConfig) -> Result<Store, OpenError> {
        Store::open_with(config, Arc::new(NoPeers)).await
    }

    /// Opens a single voter that keeps its data in memory only, for tests.
    pub async fn memory() -> Result<Store, OpenError> {
        Store::open(StoreConfig::memory()).await
    }

    /// Opens a replica that reaches the others through `transport`. A single voter is the leader
    /// when this returns.
    pub async fn open_with(
        config: StoreConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Store, OpenError> {
        let (opened, mode) = match config.backend {
            BackendKind::Memory => (open(&config)?, WriterMode::Inline),
            BackendKind::Sled => {
                let opened = background::open_blocking(config.clone()).await?;
                (opened, WriterMode::Thread)
            }
        };
        Store::start(config, opened, transport, mode).await
    }

    /// Opens a replica whose objects are unreadable (`OpenError::Lost`), and replaces them with the
    /// objects that were `received` from another replica.
    pub async fn open_mended(
        config: StoreConfig,
        transport: Arc<dyn Transport>,
        received: Received,
    ) -> Result<Store, OpenError> {
        let opened = background::repair_blocking(config.clone(), received).await?;
        Store::start(config, opened, transport, WriterMode::Thread).await
    }

    /// Initializes a new cluster of these voters, given by ID and address. Call it only on explicit
    /// request, and on only one of the voters.
    pub async fn form(&self, members: BTreeMap<u64, String>) -> Result<(), OpenError> {
        self.inner
            .raft
            .initialize(founders(members))
            .await
            .map_err(|error| OpenError::Raft(error.to_string()))
    }

    /// Returns this replica's current state, which may lag the leader's. It is O(1) and never
    /// blocks.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.inner.shared.state.read().clone())
    }

    /// Checks whether `txn` would commit on this replica's state, as a dry run does.
    pub fn check(&self, txn: &Txn) -> Result<(), Conflict> {
        self.snapshot().state().check(txn)
    }

    /// Commits all changes of `txn` or none. On the leader, reads show them as soon as this
    /// returns.
    pub async fn commit(&self, txn: Txn) -> Result<Committed, CommitError> {
        self.propose(None, txn).await
    }

    /// Like `commit`, but the write takes effect only in `epoch`, and never under another leader or
    /// in another term.
    pub async fn commit_under(&self, epoch: Epoch, txn: Txn) -> Result<Committed, CommitError> {
        if *self.inner.leadership.borrow() != Some(epoch) {
            return Err(CommitError::Deposed);
        }
        self.propose(Some(epoch), txn).await
    }

    async fn propose(&self, epoch: Option<Epoch>, txn: Txn) -> Result<Committed, CommitError> {
        txn.check_limits()?;
        self.refuse_if_disk_is_full(&txn)?;
        let txn = self.with_updates_as_deltas(txn);
        // The transaction carries data that its writer has already parsed. That data is freed on
        // return, even if the log entry is never applied.
        let _free_parsed_data = txn.hints.guard();
        let answer = self.enqueue(Proposal { epoch, txn })?;
        let begun = Instant::now();
        let Ok(Ok(outcome)) = timeout(self.inner.config.timing.commit, answer).await else {
            // The time is up, or the sender was dropped. The write may still commit.
            return Err(CommitError::Unknown);
        };
        if outcome.is_ok() {
            self.inner.commits.add(begun.elapsed());
        }
        outcome
    }

    /// Only the leader refuses a write because of a full disk. A follower leaves that decision to
    /// the leader.
    fn refuse_if_disk_is_full(&self, txn: &Txn) -> Result<(), CommitError> {
        let Inner { alarm, raft, .. } = &*self.inner;
        let urgency = || Urgency::of(txn, self.snapshot().state());
        if let Some(why) = alarm
            .as_ref()
            .and_then(|alarm| alarm.refusal(raft, urgency))
            && raft.metrics().borrow_watched().state == ServerState::Leader
        {
            return Err(CommitError::Full(why));
        }
        Ok(())
    }

    /// Queues a proposal for Raft, and returns the receiver of its outcome. Fails with `Busy` if
    /// too many transactions, or too many bytes of them, are in flight.
    fn enqueue(
        &self,
        proposal: Proposal,
    ) -> Result<oneshot::Receiver<Result<Committed, CommitError>>, CommitError> {
        let size = proposal.txn.log_bytes() + TXN_OVERHEAD_BYTES;
        let needed_bytes = u32::try_from(size).map_err(|_| Excess::Transaction)?;
        let Ok(txn_permit) = self.inner.txn_permits.clone().try_acquire_owned() else {
            return Err(CommitError::Busy);
        };
        let Ok(bytes_permit) = self
            .inner
            .byte_permits
            .clone()
            .try_acquire_many_owned(needed_bytes)
        else {
            return Err(CommitError::Busy);
        };
        let (sender, receiver) = oneshot::channel();
        let waiting = Waiting {
            proposal,
            cost: size,
            answer: sender,
            _count: txn_permit,
            _bytes: bytes_permit,
        };
        match self.inner.proposer.try_send(waiting) {
            Ok(()) => Ok(receiver),
            Err(mpsc::error::TrySendError::Full(_)) => Err(CommitError::Busy),
            Err(mpsc::error::TrySendError::Closed(_)) => Err(CommitError::NoQuorum),
        }
    }

    /// Watches this replica's epoch. It is `Some` while the replica is the leader and has applied
    /// the first log entry of its term.
    pub fn leadership(&self) -> watch::Receiver<Option<Epoch>> {
        self.inner.leadership.subscribe()
    }

    /// Watches whether this replica is in *contact*: it is a leader with a quorum, or it hears from
    /// such a leader. After `Timing::contact` without contact, the replica serves nothing, because
    /// its state may be far out of date.
    pub fn contact(&self) -> watch::Receiver<bool> {
        self.inner.contact.subscribe()
    }

    /// Whether this leader can commit writes: it is in contact with a quorum, and enough disks have
    /// free space.
    pub fn takes_writes(&self) -> bool {
        let Inner { alarm, raft, .. } = &*self.inner;
        let full = alarm
            .as_ref()
            .and_then(|alarm| alarm.refusal(raft, || Urgency::Ordinary));
        *self.inner.contact.borrow() && full.is_none()
    }

    /// Watches the changes in `range` after the revision `after`. Each change is delivered once and
    /// in order, or the watch ends with `Gone`. This call waits up to `Timing::catch_up` for a
    /// revision that this replica has not reached.
    pub async fn watch(&self, range: KeyRange, after: Revision) -> Result<Watch, WatchError> {
        self.watch_where(range, WatchFilter::default(), after).await
    }

    /// As [`Store::watch`], but only for the events that pass `filter`. Other events do not wake
    /// the watch, and do not end it with `Gone` when they are dropped from the history.
    pub async fn watch_where(
        &self,
        range: KeyRange,
        filter: WatchFilter,
        after: Revision,
    ) -> Result<Watch, WatchError> {
        let deadline = Instant::now() + self.inner.config.timing.catch_up;
        self.at_least(after, deadline)
            .await
            .map_err(|TooNew { .. }| WatchError::NotYet)?;
        self.inner.shared.watch_cache.watch(range, filter, after)
    }

    /// Watches the newest revision that this replica serves.
    pub fn revisions(&self) -> watch::Receiver<Revision> {
        self.inner.shared.watch_cache.published()
    }

    /// This replica's identity, which every message between replicas carries.
    pub fn identity(&self) -> Identity {
        self.inner.identity
    }

    /// Waits until this replica can no longer take part in Raft, most likely after a disk error,
    /// and returns the reason. The server must exit then. Its data on disk is consistent, and a
    /// restart shows whether the disk is usable.
    pub async fn failure(&self) -> String {
        let mut metrics = self.inner.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return fatal.to_string();
            }
            tokio::select! {
                biased;
                why = self.inner.halt.reason() => return why,
                changed = metrics.changed() => if changed.is_err() {
                    return "consensus has stopped".into();
                },
            }
        }
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(crate) fn shared(&self) -> &SharedState {
        &self.inner.shared
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(crate) fn log(&self) -> &LogStore {
        &self.inner.log
    }

    /// Returns the handler to which a transport passes other replicas' requests.
    pub fn peer(&self) -> crate::Peer {
        let inner = &*self.inner;
        crate::Peer {
            raft: inner.raft.clone(),
            detector: inner.detector.clone(),
            alarm: inner.alarm.clone(),
            halt: inner.halt.clone(),
            guard: inner.rollback_guard.clone(),
            tail: inner.log.tail.clone(),
            installation: inner.installation.clone(),
            shared: inner.shared.clone(),
        }
    }

    /// Returns the head and the pieces of a backup, which includes every write that was
    /// acknowledged before the call. `created` is in seconds since 1970. For a scheduled backup,
    /// `scheduled_by` is the ID of the server that makes it.
    pub async fn backup(
        &self,
        created: u64,
        scheduled_by: Option<u64>,
    ) -> Result<(BackupHead, impl Iterator<Item = Bytes> + Send + use<>), NoQuorum> {
        let snapshot = self.fresh_snapshot().await?;
        let state = snapshot.shared();
        let head = BackupHead {
            cluster: format!("{:032x}", self.inner.identity.cluster),
            revision: snapshot.revision().0,
            objects: state.count() as u64,
            created,
            scheduled_by,
        };
        // The key in memory is used, because its file may have been damaged or replaced.
        let (keys, current) = self.keys();
        let key = KeyRing::of(current, keys[&current]);
        let pieces = backup::pieces(Image(state), &head, key);
        Ok((head, pieces))
    }

    /// Returns the handle that lists and changes the Raft membership.
    pub fn members(&self) -> Members {
        self.inner.members.clone()
    }

    /// Stops Raft, flushes pending writes, and closes the database. It is safe to call twice.
    pub async fn shutdown(&self) {
        let Inner {
            raft,
            io,
            tasks,
            disk_ended,
            leadership,
            ..
        } = &*self.inner;
        leadership.send_replace(None);
        if timeout(SHUTDOWN_WITHIN, raft.shutdown()).await.is_err() {
            tracing::warn!("consensus did not stop in time");
        }
        tasks.stop();
        let flush = io.send_and_wait(|reply| Job::Shutdown { reply });
        match timeout(SHUTDOWN_WITHIN, flush).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::debug!(%error, "the store's disk was not flushed at shutdown")
            }
            Err(_) => tracing::warn!("the store's disk did not stop in time"),
        }
        let ended = disk_ended.lock().take();
        if let Some(ended) = ended
            && timeout(SHUTDOWN_WITHIN, ended).await.is_err()
        {
            tracing::warn!("the store's disk thread did not exit in time");
        }
    }
}

#[cfg(test)]
mod behind_tests;
#[cfg(test)]
mod fault_tests;
