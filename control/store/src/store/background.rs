//! Starts the store's background work: the thread that writes to the disk, and the tasks that track
//! the leadership and free memory and disk space. All of it stops when the store is dropped.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::disk::disk_space::{DiskFullAlarm, InUse};
#[cfg(any(test, feature = "test-hooks"))]
use crate::disk::io::simulated::{self, Latency};
use crate::disk::io::{self as disk, IoHandle, Job, Writer};
use crate::disk::open::{OpenError, Recovered, open, open_with_received};
use crate::disk::repair::Received;
use crate::objects::entry::cache;
use crate::objects::snapshot::Snapshot;
use crate::objects::txn::Epoch;
use crate::raft::ServerMetricsReceiver;
use crate::raft::detector::Detector;
use crate::raft::log::Tail;
use crate::raft::machine::{Raft, SharedState};
use crate::replication::election;
use crate::replication::level::Halt;
use crate::replication::members::Members;
use crate::replication::propose::{self, Route, Waiting};
use crate::replication::survey::Survey;
use crate::store::config::{Reclaim, StoreConfig};

/// How often a leader checks whether its disk is full. This is also the time limit of the
/// leadership transfer that a full disk causes.
const FULL_DISK_CHECK_EVERY: Duration = Duration::from_secs(5);
/// The interval at which the watch history and the caches shrink.
const SHRINK_EVERY: Duration = Duration::from_secs(1);
/// Old watch events are expired once in this many ticks of `SHRINK_EVERY`.
const EXPIRE_EVERY_TICKS: u64 = 60;
/// How often a leader with a full disk tries to transfer its leadership.
const TRANSFER_EVERY: Duration = Duration::from_secs(60);
/// The interval at which contact with a leader is checked.
const CONTACT_CHECK_EVERY: Duration = Duration::from_millis(500);

/// The longest interval between two updates of all views. A *view* is a cached value that is
/// derived from all objects of a kind, such as an index.
const MAINTAIN_VIEWS_EVERY: Duration = Duration::from_secs(10);
/// A view is dropped after this many updates without a read. That is typically an hour, but longer
/// while no object changes, and shorter under heavy writes.
const VIEW_IDLE_ROUNDS: u32 = 360;

/// The store's background tasks, which are aborted when this value is dropped.
#[derive(Default)]
pub(crate) struct Tasks {
    tasks: Mutex<Vec<JoinHandle<()>>>,
    pub halt: Halt,
}

impl Tasks {
    /// Spawns `task`, and halts the replica if it panics. If the task returns normally, the replica
    /// is not halted, because the tasks return only once Raft has stopped.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let halt = self.halt.clone();
        let task = AssertUnwindSafe(task).catch_unwind().map(move |result| {
            if result.is_err() {
                halt.now(format!("the store's {name} task panicked; this is a bug"));
            }
        });
        self.tasks.lock().push(caravel_host::spawn(task));
    }

    pub fn stop(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Opens a data directory on a blocking thread, so that no async worker waits for it.
pub(crate) async fn open_blocking(config: StoreConfig) -> Result<Recovered, OpenError> {
    blocking(config, open).await
}

/// Like `open_blocking`, but replaces unreadable objects with those `received` from another replica.
pub(crate) async fn repair_blocking(
    config: StoreConfig,
    received: Received,
) -> Result<Recovered, OpenError> {
    blocking(config, move |config| open_with_received(config, received)).await
}

async fn blocking(
    config: StoreConfig,
    open: impl FnOnce(&StoreConfig) -> Result<Recovered, OpenError> + Send + 'static,
) -> Result<Recovered, OpenError> {
    let dir = config.dir.clone();
    let opened = caravel_host::try_spawn_blocking(move || open(&config)).await;
    opened.unwrap_or_else(|panic| {
        Err(OpenError::Io {
            file: dir,
            cause: io::Error::other(panic.to_string()),
        })
    })
}

/// Starts the disk thread. The returned receiver resolves once the thread has exited and closed the database.
pub(crate) fn start_disk(writer: Writer) -> io::Result<(IoHandle, oneshot::Receiver<()>)> {
    let (jobs, queue) = disk::queue();
    let (ended, end) = oneshot::channel();
    caravel_host::spawn_thread("raft-io", move || {
        disk::run(writer, queue);
        // The receiver may have been dropped.
        let _ = ended.send(());
    })?;
    Ok((IoHandle::Thread(Arc::new(jobs)), end))
}

/// Runs the disk thread's loop as a task, in simulated time.
#[cfg(any(test, feature = "test-hooks"))]
pub(crate) fn start_simulated_disk(tasks: &Tasks, writer: Writer, latency: Latency) -> IoHandle {
    // The queue needs no bound of its own. As with the disk thread's queue, `Limits::proposals`
    // already limits the writes that are in flight.
    let (jobs, queue) = mpsc::unbounded_channel();
    tasks.spawn("disk", simulated::run(writer, queue, latency));
    IoHandle::Task(jobs)
}

/// Starts the task that batches transactions into log entries.
pub(crate) fn start_proposer(
    tasks: &Tasks,
    route: Route,
    config: &StoreConfig,
) -> mpsc::Sender<Waiting> {
    let (sender, queue) = mpsc::channel(config.limits.proposals);
    tasks.spawn(
        "proposer",
        propose::run(route, config.limits.entry_bytes, queue),
    );
    sender
}

/// Guards against a disk that was rolled back, and so has lost a vote or log entries. The *survey*
/// asks the other voters for their votes and logs, and `survey.guard` keeps this replica out of
/// Raft until the survey has finished. Without other voters, the guard opens at once.
pub(crate) async fn start_survey(tasks: &Tasks, survey: Survey) {
    let voters = survey.voters().await;
    if voters.is_empty() {
        survey.guard.open();
    } else {
        tasks.spawn("survey", survey.run(voters));
    }
}

/// Stores `value` in the channel, and wakes the receivers only if the value has changed. Returns
/// whether it has.
fn publish<T: PartialEq>(sender: &watch::Sender<T>, value: T) -> bool {
    sender.send_if_modified(|stored| {
        let has_changed = *stored != value;
        *stored = value;
        has_changed
    })
}

/// Republishes openraft's server metrics only when the vote, the role or the membership changes.
/// openraft updates the metrics with every append, which would wake every task that watches them.
pub(crate) fn start_roles(tasks: &Tasks, raft: &Raft) -> ServerMetricsReceiver {
    let mut metrics = raft.server_metrics();
    let (sender, roles) = watch::channel(metrics.borrow_and_update().clone());
    tasks.spawn("roles", async move {
        while metrics.changed().await.is_ok() {
            let mut latest = metrics.borrow_and_update().clone();
            // Ignore the field that changes with every append.
            latest.last_leader_contact = None;
            publish(&sender, latest);
        }
    });
    roles
}

/// Keeps `leadership` up to date. It holds the epoch (the leader's term) while this replica is the
/// leader and has applied an entry of that epoch, and `None` otherwise.
pub(crate) fn start_leadership(
    tasks: &Tasks,
    mut roles: ServerMetricsReceiver,
    shared: &SharedState,
    leadership: watch::Sender<Option<Epoch>>,
) {
    let mut applied_epoch = shared.applied_epoch.subscribe();
    tasks.spawn("leadership", async move {
        loop {
            let leader_epoch = {
                let server = roles.borrow();
                let epoch = Epoch {
                    term: server.vote.leader_id.term,
                    node: server.vote.leader_id.node_id,
                };
                let is_leader = server.state == ServerState::Leader
                    && server.vote.committed
                    && epoch.node == server.id;
                is_leader.then_some(epoch)
            };
            let leader_epoch =
                leader_epoch.filter(|epoch| *applied_epoch.borrow_and_update() == Some(*epoch));
            publish(&leadership, leader_epoch);
            tokio::select! {
                changed = roles.changed() => if changed.is_err() { break },
                changed = applied_epoch.changed() => if changed.is_err() { break },
            }
        }
        leadership.send_replace(None);
    });
}

/// Stops Raft's ticker while this replica is the leader and the only member. No follower needs
/// heartbeats then, and heartbeats cause most of an idle server's CPU use.
pub(crate) fn start_ticker_control(tasks: &Tasks, raft: Raft, mut roles: ServerMetricsReceiver) {
    tasks.spawn("ticker", async move {
        loop {
            let alone = {
                let server = roles.borrow();
                server.state == ServerState::Leader
                    && server.vote.committed
                    && server
                        .membership_config
                        .nodes()
                        .map(|(id, _)| *id)
                        .eq([server.id])
            };
            raft.runtime_config().tick(!alone);
            if roles.changed().await.is_err() {
                break;
            }
        }
    });
}

/// The state of the task that [`start_contact`] starts.
#[derive(Clone)]
pub(crate) struct LeaderContact {
    /// Tells a follower how long the leader has been silent.
    pub detector: Arc<Detector>,
    pub contact: watch::Sender<bool>,
    /// The number of leaders that this replica has seen since it started.
    pub leaders: Arc<AtomicU64>,
    /// When this replica became the leader, accurate to one tick of `CONTACT_CHECK_EVERY`.
    pub leader_since: Arc<Mutex<Option<Instant>>>,
}

impl LeaderContact {
    /// Sets `leader_since` at the first tick as the leader, and clears it on a follower.
    fn update_leader_since(&self, is_leader: bool) {
        let mut leader_since = self.leader_since.lock();
        if !is_leader {
            *leader_since = None;
        } else if leader_since.is_none() {
            *leader_since = Some(Instant::now());
        }
    }
}

/// Keeps `contact` up to date. On a follower, it is true while the leader has been silent for less
/// than `max_silence`. On the leader, the same goes for a quorum.
pub(crate) fn start_contact(
    tasks: &Tasks,
    raft: Raft,
    state: LeaderContact,
    max_silence: Duration,
) {
    tasks.spawn("contact", async move {
        let metrics = raft.metrics();
        let begun = Instant::now();
        let (mut last_leader, mut last_contact) = (None, begun);
        let mut tick = interval(CONTACT_CHECK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            // Read Raft's metrics, and count a change of the leader.
            let (is_leader, is_only_voter, since_quorum_ack) = {
                let seen = metrics.borrow_watched();
                if seen.current_leader.is_some() && seen.current_leader != last_leader {
                    last_leader = seen.current_leader;
                    state.leaders.fetch_add(1, Ordering::Relaxed);
                }
                (
                    seen.state == ServerState::Leader,
                    seen.membership_config.voter_ids().eq([seen.id]),
                    seen.last_quorum_acked.map(|at| at.elapsed()),
                )
            };
            state.update_leader_since(is_leader);
            // A follower measures the silence of its leader, and a leader that of its quorum.
            let measured_silence = if !is_leader {
                state
                    .detector
                    .leader_silence()
                    .unwrap_or_else(|| begun.elapsed())
            } else if is_only_voter {
                Duration::ZERO
            } else if let Some(since_quorum_ack) = since_quorum_ack {
                since_quorum_ack
            } else {
                // A new leader has no response yet. The votes that elected it count as contact.
                state.leader_since.lock().unwrap_or(begun).elapsed()
            };
            // Contact at an earlier tick counts too. Otherwise a leader that has just stepped down
            // would report a long silence, because it has not heard from its successor yet.
            let silent = measured_silence.min(last_contact.elapsed());
            last_contact = Instant::now() - silent;
            let has_contact = silent < max_silence;
            let has_changed = publish(&state.contact, has_contact);
            if has_changed {
                if has_contact {
                    tracing::info!("in contact with a leader that has quorum");
                } else if metrics.borrow_watched().state != ServerState::Shutdown {
                    tracing::warn!(?silent, "no contact with a leader that has quorum");
                }
            }
        }
    });
}

/// Shrinks the watch history, the caches of decoded and serialized objects, and `tail`, which is
/// the part of the Raft log that is in memory.
pub(crate) fn start_housekeeping(tasks: &Tasks, shared: &SharedState, tail: Arc<Mutex<Tail>>) {
    let (watch_cache, applied) = (shared.watch_cache.clone(), shared.applied.subscribe());
    tasks.spawn("housekeeping", async move {
        let mut tick = interval(SHRINK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut applied_before = 0;
        for round in 1..=u64::MAX {
            tick.tick().await;
            watch_cache.evict_past_bursts(Instant::now());
            cache::sweep(round);
            // Drop the log entries from memory that were already applied at the previous tick.
            tail.lock().release(applied_before);
            applied_before = applied.borrow().map_or(0, |applied| applied.index);
            if round.is_multiple_of(EXPIRE_EVERY_TICKS) {
                watch_cache.evict_by_age(Instant::now());
            }
        }
    });
}

/// Periodically tells the disk thread to check for unused disk space.
pub(crate) fn start_reclaim(
    tasks: &Tasks,
    shared: Arc<SharedState>,
    tail: Arc<Mutex<Tail>>,
    io: IoHandle,
    limits: Reclaim,
) {
    tasks.spawn("reclaim", async move {
        loop {
            let objects = shared.state.read().stored_bytes();
            let log = tail.lock().total;
            let check = Job::Reclaim {
                in_use: InUse { objects, log },
                min_waste: limits.min_waste,
            };
            if io.send(check).is_err() {
                break;
            }
            tokio::time::sleep(limits.every).await;
        }
    });
}

/// Periodically updates all views. A view that is seldom read would otherwise keep referring to old
/// versions of objects, and so keep them in memory.
pub(crate) fn start_view_maintenance(tasks: &Tasks, shared: &Arc<SharedState>) {
    let (watch_cache, shared) = (shared.watch_cache.clone(), Arc::downgrade(shared));
    tasks.spawn("views", async move {
        let mut maintained_revision = None;
        loop {
            // Wake early if many objects have been replaced.
            let _ =
                tokio::time::timeout(MAINTAIN_VIEWS_EVERY, watch_cache.much_replaced.notified())
                    .await;
            let Some(state) = shared.upgrade().map(|shared| shared.state.read().clone()) else {
                return;
            };
            let is_unchanged = maintained_revision == Some(state.revision());
            if state.views.is_empty() || is_unchanged {
                continue;
            }
            maintained_revision = Some(state.revision());
            let maintain = || Snapshot::new(state).maintain_views(VIEW_IDLE_ROUNDS);
            if let Err(error) = caravel_host::try_spawn_blocking(maintain).await {
                tracing::error!(%error, "updating an index failed; this is a bug");
            }
        }
    });
}

pub(crate) fn start_elections(
    tasks: &Tasks,
    raft: Raft,
    roles: ServerMetricsReceiver,
    detector: Arc<Detector>,
) {
    tasks.spawn("election", election::run(raft, roles, detector));
}

/// Transfers the leadership to another voter while this leader's disk is full. Attempts are
/// `TRANSFER_EVERY` apart, because the other disk may be full too.
pub(crate) fn start_transfer_on_full_disk(tasks: &Tasks, members: Members, alarm: DiskFullAlarm) {
    tasks.spawn("hand-over", async move {
        let raft = &members.raft;
        let mut tick = interval(FULL_DISK_CHECK_EVERY);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_attempt: Option<Instant> = None;
        loop {
            tick.tick().await;
            let is_due = last_attempt.is_none_or(|at| at.elapsed() >= TRANSFER_EVERY);
            let has_followers = {
                let metrics = raft.metrics();
                let seen = metrics.borrow_watched();
                seen.state == ServerState::Leader && seen.membership_config.voter_ids().count() > 1
            };
            if is_due && has_followers && alarm.message().is_some() {
                last_attempt = Some(Instant::now());
                let any_voter = None;
                match members
                    .transfer(any_voter, Instant::now() + FULL_DISK_CHECK_EVERY)
                    .await
                {
                    Ok(to) => {
                        tracing::warn!(to, "the disk is full: another server is now the leader")
                    }
                    Err(error) => {
                        tracing::warn!(%error, "the disk is full, and no other server took over")
                    }
                }
            }
        }
    });
}
