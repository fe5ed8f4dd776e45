//! The one shared state of a cluster, behind a few verbs. Nothing else in the server remembers anything.
//!
//! Acknowledged means: on the disks of a majority. Reads come from memory and never wait for a disk. Follows
//! upstream's `storage.Interface` in what a revision, a list and a watch mean, and etcd in what a commit means.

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

use crate::background::{self, Owned};
use crate::backup::{self, BackupHead};
use crate::config::{BackendKind, StoreConfig};
use crate::disk::disk_space::Alarm;
use crate::disk::encryption::Encryptor;
#[cfg(any(test, feature = "test-hooks"))]
use crate::disk::io::simulated::Latency;
use crate::disk::io::{IoHandle, Job};
use crate::disk::open::{OpenError, open};
use crate::disk::record::Identity;
use crate::disk::repair::Received;
use crate::latency::Durations;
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
use crate::snapshot::Snapshot;
use crate::state::Image;
use crate::txn::{CommitError, Committed, Conflict, Epoch, Excess, Txn};
use crate::watch::{Watch, WatchError, WatchFilter};

mod history;
mod level;
mod read;
mod start;
mod status;

pub use read::{NoQuorum, TooNew};
pub use status::Status;

/// How long the parts of a shutdown may take, each.
const SHUTDOWN_WITHIN: Duration = Duration::from_secs(10);

/// Why no backup could be made.
#[derive(Debug, thiserror::Error)]
pub enum BackupRefused {
    #[error(transparent)]
    NoQuorum(#[from] NoQuorum),
    #[error(transparent)]
    Keys(#[from] crate::keys::KeyError),
}

/// The shared state, as one replica holds it. Cheap to clone; stops when the last clone is dropped.
#[derive(Clone)]
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    config: StoreConfig,
    identity: Identity,
    served: Arc<SharedState>,
    raft: Raft,
    members: Members,
    log: LogStore,
    io: IoHandle,
    encryptor: Arc<Encryptor>,
    transport: Arc<dyn Transport>,
    rounds: read::Rounds,
    leadership: watch::Sender<Option<Epoch>>,
    detector: Arc<Detector>,
    contact: watch::Sender<bool>,
    leaders: Arc<AtomicU64>,
    led: Arc<Mutex<Option<Instant>>>,
    flushes: Arc<Durations>,
    appends: Arc<Durations>,
    commits: Durations,
    proposer: mpsc::Sender<Waiting>,
    /// Transactions and bytes that may still be under way.
    count: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    tasks: Owned,
    disk_ended: Mutex<Option<oneshot::Receiver<()>>>,
    alarm: Option<Alarm>,
    halt: Halt,
    guard: Arc<RollbackGuard>,
    installation: Installation,
    /// Held while the level rises and while a member is added, so that neither goes by what the other changes.
    level_gate: tokio::sync::Mutex<()>,
}

/// Who does the writing.
pub(crate) enum Owner {
    /// A thread of its own.
    Thread,
    /// Whoever has something to write, at once: there is no disk.
    Sender,
    /// A task, in simulated time.
    #[cfg(any(test, feature = "test-hooks"))]
    Task(Latency),
}

impl Store {
    /// Opens one replica that reaches no other.
    pub async fn open(config: StoreConfig) -> Result<Store, OpenError> {
        Store::open_with(config, Arc::new(NoPeers)).await
    }

    /// A single voter that needs no disk and forgets everything when dropped: for tests.
    pub async fn memory() -> Result<Store, OpenError> {
        Store::open(StoreConfig::memory()).await
    }

    /// Opens one replica that reaches the others by `transport`. A lone voter leads when this returns.
    pub async fn open_with(
        config: StoreConfig,
        transport: Arc<dyn Transport>,
    ) -> Result<Store, OpenError> {
        let found = match config.backend {
            BackendKind::Memory => open(&config)?,
            BackendKind::Sled => background::open_blocking(config.clone()).await?,
        };
        let owner = match config.backend {
            BackendKind::Memory => Owner::Sender,
            BackendKind::Sled => Owner::Thread,
        };
        Store::start(config, found, transport, owner).await
    }

    /// Opens a replica whose objects are lost (`OpenError::Lost`) with those of another one.
    pub async fn open_mended(
        config: StoreConfig,
        transport: Arc<dyn Transport>,
        received: Received,
    ) -> Result<Store, OpenError> {
        let found = background::mend_blocking(config.clone(), received).await?;
        Store::start(config, found, transport, Owner::Thread).await
    }

    /// Begins a new cluster of these voters (number and address). Only ever on explicit request, on one of them.
    pub async fn form(&self, members: BTreeMap<u64, String>) -> Result<(), OpenError> {
        self.inner
            .raft
            .initialize(founders(members))
            .await
            .map_err(|error| OpenError::Raft(error.to_string()))
    }

    /// This replica's state now. O(1); never blocks; may lag the leader.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot::new(self.inner.served.state.read().clone())
    }

    /// Would `txn` commit on this replica's state? What a dry run asks.
    pub fn check(&self, txn: &Txn) -> Result<(), Conflict> {
        self.snapshot().state().check(txn)
    }

    /// All changes or none. When it returns, this replica serves them if it is the leader.
    pub async fn commit(&self, txn: Txn) -> Result<Committed, CommitError> {
        self.propose(None, txn).await
    }

    /// As `commit`, but only under the leadership that `epoch` names; never done under another leader.
    pub async fn commit_under(&self, epoch: Epoch, txn: Txn) -> Result<Committed, CommitError> {
        if *self.inner.leadership.borrow() != Some(epoch) {
            return Err(CommitError::Deposed);
        }
        self.propose(Some(epoch), txn).await
    }

    async fn propose(&self, epoch: Option<Epoch>, txn: Txn) -> Result<Committed, CommitError> {
        txn.check_limits()?;
        let Inner {
            config,
            count,
            bytes,
            proposer,
            alarm,
            raft,
            ..
        } = &*self.inner;
        // Where another leads, its disk counts.
        if let Some(why) = alarm.as_ref().and_then(|it| it.refusal(raft))
            && raft.metrics().borrow_watched().state == ServerState::Leader
        {
            return Err(CommitError::Full(why));
        }
        let txn = self.told(txn);
        let _hints = txn.hints.guard();
        let cost = txn.cost() + 64;
        let share = u32::try_from(cost).map_err(|_| Excess::Transaction)?;
        let _count = count
            .clone()
            .try_acquire_owned()
            .map_err(|_| CommitError::Busy)?;
        let _bytes = bytes
            .clone()
            .try_acquire_many_owned(share)
            .map_err(|_| CommitError::Busy)?;
        let (answer, answered) = oneshot::channel();
        let waiting = Waiting {
            proposal: Proposal { epoch, txn },
            cost,
            answer,
            _count,
            _bytes,
        };
        proposer.try_send(waiting).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => CommitError::Busy,
            mpsc::error::TrySendError::Closed(_) => CommitError::NoQuorum,
        })?;
        let begun = Instant::now();
        match timeout(config.timing.commit, answered).await {
            Ok(Ok(outcome)) => {
                if outcome.is_ok() {
                    self.inner.commits.add(begun.elapsed());
                }
                outcome
            }
            Ok(Err(_)) | Err(_) => Err(CommitError::Unknown),
        }
    }

    /// This replica's reign, once it has applied its own first entry. Only the leader acts.
    pub fn leadership(&self) -> watch::Receiver<Option<Epoch>> {
        self.inner.leadership.subscribe()
    }

    /// Whether this replica is in touch with a leader that has a majority (or is it). One that is not for
    /// `Timing::contact` serves nothing: what it has may be long out of date.
    pub fn contact(&self) -> watch::Receiver<bool> {
        self.inner.contact.subscribe()
    }

    /// Whether writes to this replica, which leads, can be done: it is in touch with a majority, and there is room on enough disks.
    pub fn takes_writes(&self) -> bool {
        let Inner { alarm, raft, .. } = &*self.inner;
        let full = alarm.as_ref().and_then(|alarm| alarm.refusal(raft));
        *self.inner.contact.borrow() && full.is_none()
    }

    /// Every change in `range` after `after`, once, in order, then `Gone` if it cannot go on. Waits a little for a
    /// revision from the future.
    pub async fn watch(&self, range: KeyRange, after: Revision) -> Result<Watch, WatchError> {
        self.watch_where(range, WatchFilter::default(), after).await
    }

    /// As [`Store::watch`], but events that do not pass `filter` neither wake the watch nor make it expire.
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
        self.inner.served.hub.watch(range, filter, after)
    }

    /// The newest revision that this replica serves, as it changes.
    pub fn revisions(&self) -> watch::Receiver<Revision> {
        self.inner.served.hub.published()
    }

    /// Who this replica is, in every message between replicas.
    pub fn identity(&self) -> Identity {
        self.inner.identity
    }

    /// Returns once this replica can no longer take part (a disk error, most likely), and says why. The server must
    /// end then: what it has on disk is whole, and a restart will tell whether the disk can be used.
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
    pub(crate) fn served(&self) -> &SharedState {
        &self.inner.served
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(crate) fn log(&self) -> &LogStore {
        &self.inner.log
    }

    /// What a transport hands other replicas' requests to.
    pub fn peer(&self) -> crate::Peer {
        let inner = &*self.inner;
        crate::Peer::new(
            inner.raft.clone(),
            inner.detector.clone(),
            inner.alarm.clone(),
            inner.halt.clone(),
            inner.guard.clone(),
            inner.log.tail.clone(),
            inner.installation.clone(),
        )
    }

    /// The whole state now, as the pieces of a backup; `created` is in seconds since 1970. Current when this returns.
    pub async fn backup(
        &self,
        created: u64,
        scheduled_by: Option<u64>,
    ) -> Result<(BackupHead, impl Iterator<Item = Bytes> + Send + use<>), BackupRefused> {
        let snapshot = self.fresh_snapshot().await?;
        let image = Image(snapshot.shared());
        let head = BackupHead {
            cluster: format!("{:032x}", self.inner.identity.cluster),
            revision: snapshot.revision().0,
            objects: image.0.count() as u64,
            created,
            scheduled_by,
        };
        let pieces = backup::pieces(image, &head, &self.inner.config.keys_dir)?;
        Ok((head, pieces))
    }

    /// Who belongs to the quorum, and how to change that.
    pub fn members(&self) -> Members {
        self.inner.members.clone()
    }

    /// Writes and flushes what is left and lets go of the disk. Safe to call twice.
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
        match timeout(SHUTDOWN_WITHIN, io.ask(|reply| Job::Shutdown { reply })).await {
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
mod key_rotation;
