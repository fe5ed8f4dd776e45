//! Raft's state machine: applies log entries to a clone of the state, and then publishes the clone
//! to readers.
//!
//! Apply is deterministic and never waits for the disk: it updates memory, responds, and passes the
//! changes to the disk thread. A snapshot is an O(1) handle on the state, and is serialized only
//! for a transfer.
//!
//! An [`Epoch`] is one leader's term. A writer may name the epoch that it expects. If the write is
//! logged in another epoch, the leader has changed, and the write is refused. A *level* is a
//! version of the log entry formats.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::{io, vec};

use caravel_api::{Key, Revision};
use caravel_host::{blocking, blocking_if_large};
use futures::{Stream, StreamExt};
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Batch, Command, LogId, Membership, Outcomes, Proposal, Refusal, TypeConfig};
use crate::disk::io::{IoHandle, Job};
use crate::disk::record::Applied;
use crate::objects::entry::Entry;
use crate::objects::state::redo::Skipped;
use crate::objects::state::{Changed, Image, NotDone, State};
use crate::objects::txn::{Change, Committed, Epoch};
use crate::replication::digests::Digests;
use crate::replication::forwarded::Forwarded;
use crate::replication::level::{self, Level};
use crate::replication::required_level;
use crate::store::config::StoreConfig;
use crate::watch::WatchCache;
use crate::watch::event::{Event, EventKind};

/// The most entries that are applied before the result is published to readers.
const PUBLISH_AFTER_ENTRIES: usize = 64;
/// The result is published earlier once the changed objects have this many bytes. The number of
/// entries is no bound on memory: an update can be encoded as a delta, and a small delta of a large
/// object produces a thousand times its own size.
const PUBLISH_AFTER_BYTES: usize = 2 << 20;
/// The fewest bytes that a transaction counts as. A deletion or a delta carries only a few bytes,
/// but applying it handles a whole object.
const MIN_COST: usize = 512;

/// The state that this replica's readers share with the state machine.
pub(crate) struct SharedState {
    pub state: RwLock<Arc<State>>,
    pub watch_cache: Arc<WatchCache>,
    /// The epoch of the last applied entry.
    pub applied_epoch: watch::Sender<Option<Epoch>>,
    /// The last applied entry.
    pub applied: watch::Sender<Option<LogId>>,
    /// The writes that this replica has forwarded to the leader. Applying the log reveals their outcomes.
    pub forwarded: Forwarded,
    /// The serial numbers of the proposed batches that have no outcome yet, for
    /// `await_undecided_writes`. A batch is listed only if one of its writes names an epoch.
    pub undecided: watch::Sender<BTreeSet<u64>>,
}

impl SharedState {
    pub fn new(state: State, watch_cache: WatchCache, applied: Option<LogId>) -> Self {
        let entry_epoch = applied.as_ref().map(epoch);
        SharedState {
            state: RwLock::new(Arc::new(state)),
            watch_cache: Arc::new(watch_cache),
            applied_epoch: watch::Sender::new(entry_epoch),
            applied: watch::Sender::new(applied),
            forwarded: Forwarded::default(),
            undecided: watch::Sender::default(),
        }
    }

    fn record_applied(&self, applied: LogId) {
        let entry_epoch = Some(epoch(&applied));
        self.applied_epoch
            .send_if_modified(|last| std::mem::replace(last, entry_epoch) != entry_epoch);
        self.applied.send_replace(Some(applied));
    }
}

fn epoch(id: &LogId) -> Epoch {
    Epoch {
        term: id.leader_id.term,
        node: id.leader_id.node_id,
    }
}

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

pub(crate) struct StateMachine {
    shared: Arc<SharedState>,
    applied: Option<LogId>,
    membership: Membership,
    /// The channel to the disk thread.
    io: IoHandle,
    /// The highest level that this replica supports.
    supports: Level,
    /// Records a digest of the state after each entry, for tests that compare replicas.
    digests: Option<Digests>,
}

impl StateMachine {
    pub fn new(
        shared: Arc<SharedState>,
        applied: Option<LogId>,
        membership: Membership,
        io: IoHandle,
        config: &StoreConfig,
    ) -> Self {
        StateMachine {
            shared,
            applied,
            membership,
            io,
            supports: config.supports,
            digests: config.digests.clone(),
        }
    }

    fn snapshot(&self) -> SnapshotOf<TypeConfig, Image> {
        let meta = SnapshotMetaOf::<TypeConfig> {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        };
        SnapshotOf::<TypeConfig, Image> {
            meta,
            snapshot: Image(self.shared.state.read().clone()),
        }
    }

    /// Applies entries from `chunk` until their changed objects have `PUBLISH_AFTER_BYTES`, and
    /// returns the bytes of those objects. The steps are:
    ///
    /// 1. Apply the entries to a clone of the state.
    /// 2. Queue the changed objects for the disk thread.
    /// 3. Publish the new state to readers, and the events to watchers.
    /// 4. Respond to the writers. This comes last, so that a writer can read its own write.
    fn apply_some(
        &mut self,
        chunk: &mut vec::IntoIter<EntryResponder<TypeConfig>>,
    ) -> io::Result<usize> {
        let mut state = State::clone(&self.shared.state.read());
        let mut changed: Vec<Changed> = Vec::new();
        let mut skipped = Vec::new();
        let mut responses = Vec::with_capacity(chunk.len());
        let mut bytes = 0;
        while bytes < PUBLISH_AFTER_BYTES
            && let Some((entry, responder)) = chunk.next()
        {
            let changed_before = changed.len();
            let outcomes = self.apply_entry(&mut state, &entry, &mut changed, &mut skipped)?;
            bytes += changed[changed_before..]
                .iter()
                .map(|change| change.entry.json.len())
                .sum::<usize>();
            self.applied = Some(entry.log_id);
            if let Some(digests) = &self.digests {
                digests.add(entry.log_id.index, state.digest());
            }
            responses.extend(responder.map(|responder| (responder, outcomes)));
        }
        self.queue_for_disk(&state, &changed, skipped)?;
        self.publish(state, changed);
        for (responder, outcomes) in responses {
            responder.send(outcomes);
        }
        Ok(bytes)
    }

    /// Applies one entry to `state`. Appends the changed objects to `changed`, and the parts of the
    /// entry that had no effect to `skipped`.
    fn apply_entry(
        &mut self,
        state: &mut State,
        entry: &super::LogEntry,
        changed: &mut Vec<Changed>,
        skipped: &mut Vec<Skipped>,
    ) -> io::Result<Outcomes> {
        let entry_epoch = epoch(&entry.log_id);
        // Fail if the entry needs a higher level than this replica or the cluster has.
        required_level::check_applicable(entry, state.level(), self.supports)?;
        match &entry.payload {
            EntryPayload::Blank => Ok(Outcomes::default()),
            // A batch is a list of proposals, each of which is one transaction.
            EntryPayload::Normal(Command::Batch(batch)) => {
                let proposals = batch.0.iter();
                let results = proposals
                    .map(|proposal| apply_proposal(state, proposal, entry_epoch, changed))
                    .collect::<Result<_, _>>();
                let outcomes = Outcomes(results.map_err(io::Error::other)?);
                list_skipped(entry.log_id.index, batch, &outcomes, skipped);
                // A replica that forwarded the batch to the leader learns the outcome here.
                self.shared.forwarded.record_outcomes(batch, &outcomes);
                Ok(outcomes)
            }
            // A leader proposes a `Raise` to a level that all members support. If the command is
            // logged in another epoch, the members may have changed since, so it is ignored.
            EntryPayload::Normal(Command::Raise(raise)) => {
                if raise.epoch == entry_epoch {
                    state.raise_level(raise.to);
                    tracing::info!(level = %state.level(), "raised the level of the cluster");
                }
                Ok(Outcomes::default())
            }
            EntryPayload::Membership(membership) => {
                self.membership = Membership::new(Some(entry.log_id), membership.clone());
                Ok(Outcomes::default())
            }
        }
    }

    fn queue_for_disk(
        &self,
        state: &State,
        changed: &[Changed],
        skipped: Vec<Skipped>,
    ) -> io::Result<()> {
        let to_disk: Vec<(Key, Option<Arc<Entry>>)> = changed
            .iter()
            .map(|change| {
                let remaining = (!change.deleted).then(|| change.entry.clone());
                (change.entry.key.clone(), remaining)
            })
            .collect();
        self.io.send(Job::State {
            changed: to_disk,
            skipped,
            applied: self.applied_record(state),
        })?;
        Ok(())
    }

    /// Makes `state` visible to readers, and sends the changes to watchers.
    fn publish(&self, state: State, changed: Vec<Changed>) {
        let seen = Instant::now();
        let events = changed
            .into_iter()
            .map(|change| event(change, seen))
            .collect();
        let revision: Revision = state.revision();
        self.shared.watch_cache.publish(events, revision, || {
            *self.shared.state.write() = Arc::new(state)
        });
        if let Some(applied) = self.applied {
            self.shared.record_applied(applied);
        }
    }

    /// The position of `state` in the log, which is stored with the objects on disk.
    fn applied_record(&self, state: &State) -> Applied {
        Applied {
            log_id: self.applied,
            membership: self.membership.clone(),
            revision: state.revision(),
            level: state.level(),
            count: state.count() as u64,
        }
    }
}

/// Applies an entry to a state outside a running replica, without publishing or storing anything.
pub(crate) fn replay(
    state: &mut State,
    entry: &super::LogEntry,
    supports: Level,
) -> io::Result<()> {
    let entry_epoch = epoch(&entry.log_id);
    required_level::check_applicable(entry, state.level(), supports)?;
    match &entry.payload {
        EntryPayload::Normal(Command::Batch(batch)) => {
            for proposal in batch.0.iter() {
                // No client waits for the outcome.
                let _ = apply_proposal(state, proposal, entry_epoch, &mut Vec::new())
                    .map_err(io::Error::other)?;
            }
        }
        EntryPayload::Normal(Command::Raise(raise)) if raise.epoch == entry_epoch => {
            state.raise_level(raise.to)
        }
        EntryPayload::Normal(Command::Raise(_))
        | EntryPayload::Blank
        | EntryPayload::Membership(_) => {}
    }
    Ok(())
}

/// Estimates the work of applying the entry, in bytes.
fn cost(entry: &super::LogEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(Command::Batch(batch)) => {
            let costs = batch.0.iter().map(|proposal| proposal.txn.log_bytes());
            costs.map(|cost| cost.max(MIN_COST)).sum()
        }
        _ => 0,
    }
}

/// Applies one proposal of a log entry that belongs to the epoch `entry_epoch`. The inner result is
/// the outcome for the writer.
///
/// # Errors
/// This replica's state has diverged from the others', so it must stop.
fn apply_proposal(
    state: &mut State,
    proposal: &Proposal,
    entry_epoch: Epoch,
    changed: &mut Vec<Changed>,
) -> Result<Result<Committed, Refusal>, NotDone> {
    if proposal.epoch.is_some_and(|epoch| epoch != entry_epoch) {
        return Ok(Err(Refusal::Deposed));
    }
    match state.apply(&proposal.txn, changed) {
        Ok(committed) => Ok(Ok(committed)),
        Err(NotDone::Conflict(conflict)) => {
            Ok(Err(Refusal::Conflict(conflict.key, conflict.revision)))
        }
        Err(diverged) => Err(diverged),
    }
}

/// Appends the entry's refused proposals and its deletions of absent keys to `skipped`. Crash
/// recovery needs this list. It replays entries over objects that may be newer than the entries, so
/// it cannot check the proposals' preconditions again.
fn list_skipped(index: u64, batch: &Batch, outcomes: &Outcomes, skipped: &mut Vec<Skipped>) {
    let proposals = batch.0.iter().zip(&outcomes.0);
    for (proposal_position, (proposal, outcome)) in (0..).zip(proposals) {
        let whole_proposal = Skipped {
            index,
            proposal: proposal_position,
            change: None,
        };
        let Ok(committed) = outcome else {
            skipped.push(whole_proposal);
            continue;
        };
        // Each change has a revision, which is 0 for the deletion of an absent key.
        let changes = proposal.txn.changes.iter().zip(&committed.revisions);
        for (change_position, (change, revision)) in (0..).zip(changes) {
            if matches!(change, Change::Delete { .. }) && *revision == Revision(0) {
                skipped.push(Skipped {
                    change: Some(change_position),
                    ..whole_proposal
                });
            }
        }
    }
}

fn event(changed: Changed, seen: Instant) -> Arc<Event> {
    let kind = match (changed.deleted, &changed.previous) {
        (true, _) => EventKind::Deleted,
        (false, Some(_)) => EventKind::Modified,
        (false, None) => EventKind::Added,
    };
    Arc::new(Event::new(kind, changed.entry, changed.previous, seen))
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Image;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(PUBLISH_AFTER_ENTRIES);
        // `bytes` estimates the work of this call: the entries plus the objects that they change.
        // A replica that catches up gets thousands of small entries in one poll. Each chunk alone
        // would look cheap, so the count is not reset between chunks.
        let mut bytes = 0;
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.into_iter().collect::<Result<Vec<_>, _>>()?;
            bytes += chunk.iter().map(|(entry, _)| cost(entry)).sum::<usize>();
            let mut rest = chunk.into_iter();
            while rest.len() > 0 {
                // Once `bytes` is large, this runs as blocking work, so that it does not hold up
                // the other tasks of this Tokio worker, such as heartbeats.
                bytes += blocking_if_large(bytes, || self.apply_some(&mut rest))?;
            }
            // At startup, openraft applies the log in many small calls within one poll. Yielding
            // lets other tasks run meanwhile.
            if self.shared.watch_cache.is_replaying() {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder(self.snapshot())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<TypeConfig>,
        snapshot: Image,
    ) -> Result<(), io::Error> {
        let Image(state) = snapshot;
        // Fail if the snapshot has a higher level than this replica supports.
        level::check_supported(state.level(), self.supports)?;
        let revision = state.revision();
        let applied = Applied {
            log_id: meta.last_log_id,
            membership: meta.last_membership.clone(),
            revision,
            level: state.level(),
            count: state.count() as u64,
        };
        self.io
            .send_and_wait(|reply| Job::Install {
                state: state.clone(),
                applied,
                reply,
            })
            .await?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        // The snapshot skips entries, so the outcomes of pending forwarded writes become unknown.
        self.shared.forwarded.record_snapshot();
        // This is blocking work, because it frees the whole previous state.
        blocking(|| {
            self.shared
                .watch_cache
                .reset(revision, || *self.shared.state.write() = state)
        });
        if let Some(applied) = self.applied {
            self.shared.record_applied(applied);
        }
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<SnapshotOf<TypeConfig, Image>>, io::Error> {
        // A handle on the current state serves as the snapshot.
        Ok(self.applied.is_some().then(|| self.snapshot()))
    }
}

/// Holds a snapshot that was already taken, so building it costs nothing.
pub(crate) struct Builder(SnapshotOf<TypeConfig, Image>);

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> Result<SnapshotOf<TypeConfig, Image>, io::Error> {
        Ok(SnapshotOf::<TypeConfig, Image> {
            meta: self.0.meta.clone(),
            snapshot: self.0.snapshot.clone(),
        })
    }
}
