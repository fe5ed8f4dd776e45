//! Starts a replica of the datastore from the state that was read from its disk.
//!
//! `start_unboxed` does so in this order:
//!
//! 1. `start_writer` starts the disk writer. The handle `io` sends jobs to it.
//! 2. `start_raft` starts Raft on the log and the state machine.
//! 3. `start_leader_tasks` starts the tasks that track the leader and hold elections.
//! 4. Further tasks free memory and disk space, and propose the clients' writes.
//! 5. `bootstrap_and_elect` forms a new cluster if necessary, and elects a single voter.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::timeout;

use super::{Inner, Store, WriterMode, read};
use crate::disk::io::{IoHandle, Writer};
use crate::disk::open::{OpenError, Recovered};
use crate::objects::txn::Epoch;
use crate::raft::detector::Detector;
use crate::raft::link::Factory;
use crate::raft::log::LogStore;
use crate::raft::machine::{Raft, SharedState, StateMachine};
use crate::raft::raft_config;
use crate::raft::rollback::RollbackGuard;
use crate::raft::transport::Transport;
use crate::replication::members::Members;
use crate::replication::peer::Installation;
use crate::replication::propose::Route;
use crate::replication::retention::{Followers, Retention};
use crate::replication::survey::{self, Survey};
use crate::store::background::{self, LeaderContact, Tasks};
use crate::store::config::{BackendKind, StoreConfig};
use crate::store::latency::Durations;
use crate::watch::WatchCache;

/// How long a single voter may take to elect itself.
const SELF_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

impl Store {
    /// Starts the replica. The future is boxed because an `async fn` is compiled in each crate that
    /// polls it. With the box, Raft is compiled only once, with this crate's optimizations.
    #[inline(never)]
    pub(crate) fn start(
        config: StoreConfig,
        recovered: Recovered,
        transport: Arc<dyn Transport>,
        mode: WriterMode,
    ) -> BoxFuture<'static, Result<Store, OpenError>> {
        Box::pin(Store::start_unboxed(config, recovered, transport, mode))
    }

    async fn start_unboxed(
        config: StoreConfig,
        recovered: Recovered,
        transport: Arc<dyn Transport>,
        mode: WriterMode,
    ) -> Result<Store, OpenError> {
        let Recovered {
            mut writer,
            tail,
            state,
            applied,
            membership,
            identity,
            unreadable_objects,
        } = recovered;
        if let Some(lost) = unreadable_objects {
            return Err(OpenError::Lost(Box::new(lost)));
        }
        // These are the latency histograms of the disk writer.
        let (flushes, appends) = (writer.flushes(), writer.appends());
        let encryptor = writer.encryptor();
        // The alarm reports a full disk. An in-memory store has none.
        let alarm =
            (config.backend == BackendKind::Sled).then(|| writer.monitor_space(config.dir.clone()));
        // `tasks` owns the background tasks, and aborts them when it is dropped.
        let tasks = Tasks::default();
        let (io, disk_ended) = start_writer(&tasks, writer, mode, &config)?;
        let watch_cache = WatchCache::new(config.rings, state.revision());
        let shared = Arc::new(SharedState::new(state, watch_cache, applied));
        // `tail` is the newest part of the Raft log, which is kept in memory.
        let log = LogStore::new(tail, io.clone(), config.supports);
        let machine = StateMachine::new(shared.clone(), applied, membership, io.clone(), &config);
        let Consensus {
            raft,
            guard,
            detector,
            followers,
        } = start_raft(&tasks, &config, identity.node, &log, machine, &transport).await?;
        let (leadership, leader_contact) =
            start_leader_tasks(&tasks, &config, &raft, &shared, &detector);
        // These two tasks free memory that old objects, events and log entries hold.
        background::start_view_maintenance(&tasks, &shared);
        background::start_housekeeping(&tasks, &shared, log.tail.clone());
        // The retention task trims the log.
        let retention = Retention {
            raft: raft.clone(),
            shared: shared.clone(),
            tail: log.tail.clone(),
            encryptor: encryptor.clone(),
            followers,
            alarm: alarm.clone(),
            limits: config.limits,
            stall_timeout: config.timing.stall,
        };
        tasks.spawn("retention", retention.run());
        let members = Members { raft: raft.clone() };
        if let Some(alarm) = &alarm {
            alarm.set_transport(transport.clone());
            background::start_transfer_on_full_disk(&tasks, members.clone(), alarm.clone());
            let (tail, limits) = (log.tail.clone(), config.limits.reclaim);
            background::start_reclaim(&tasks, shared.clone(), tail, io.clone(), limits);
        }
        // Proposals take this route: to the local log on the leader, or else to the leader.
        let route = Route {
            raft: raft.clone(),
            transport: transport.clone(),
            shared: shared.clone(),
            detector: detector.clone(),
            leader_within: config.timing.leader_within,
        };
        let proposer = background::start_proposer(&tasks, route, &config);
        // These semaphores limit the number and the total size of pending proposals.
        let proposal_slots = Arc::new(Semaphore::new(config.limits.proposals));
        let proposal_bytes = Arc::new(Semaphore::new(config.limits.proposal_bytes));
        let disk_ended = Mutex::new(disk_ended);
        let inner = Inner {
            config,
            identity,
            shared,
            raft,
            members,
            log,
            io,
            encryptor,
            transport,
            read_rounds: read::Rounds::default(),
            leadership,
            detector,
            contact: leader_contact.contact,
            leader_changes: leader_contact.leaders,
            leader_since: leader_contact.leader_since,
            flushes,
            appends,
            commits: Durations::default(),
            proposer,
            txn_permits: proposal_slots,
            byte_permits: proposal_bytes,
            halt: tasks.halt.clone(),
            tasks,
            disk_ended,
            alarm,
            rollback_guard: guard,
            installation: Installation::default(),
            level_gate: tokio::sync::Mutex::default(),
        };
        let store = Store {
            inner: Arc::new(inner),
        };
        store.bootstrap_and_elect().await?;
        // The changes so far came from replaying the log. The watch cache has kept them, so that
        // clients can resume their watches after a restart. Tell the cache that the replay is over.
        store.inner.shared.watch_cache.end_replay();
        Ok(store)
    }

    /// Initializes a new cluster if `bootstrap` is set. A single voter elects itself without
    /// waiting for an election timeout.
    async fn bootstrap_and_elect(&self) -> Result<(), OpenError> {
        let failed = |error: &dyn std::fmt::Display| OpenError::Raft(error.to_string());
        let Inner {
            config,
            raft,
            identity,
            ..
        } = &*self.inner;
        let initialized = raft
            .is_initialized()
            .await
            .map_err(|error| failed(&error))?;
        if !initialized {
            // Without `bootstrap`, an empty replica waits to be added to a cluster.
            // The same holds for a data directory that was created for another member.
            if !config.bootstrap || identity.node != config.node_id {
                return Ok(());
            }
            let members = BTreeMap::from([(identity.node, config.address.clone())]);
            self.form(members).await?;
        }
        let me = identity.node;
        let is_only_voter = raft
            .with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([me]))
            .await
            .map_err(|error| failed(&error))?;
        if !is_only_voter {
            return Ok(());
        }
        // Forming a cluster starts an election. After a restart, one must be triggered.
        if initialized {
            let pre_vote = false;
            raft.trigger()
                .elect(pre_vote)
                .await
                .map_err(|error| failed(&error))?;
        }
        self.wait_for_self_election().await
    }

    async fn wait_for_self_election(&self) -> Result<(), OpenError> {
        let mut leadership = self.leadership();
        let elected = tokio::select! {
            biased;
            // If an entry cannot be applied, report that and not the timeout.
            why = self.failure() => return Err(OpenError::Raft(why)),
            elected = timeout(SELF_ELECTION_TIMEOUT, leadership.wait_for(Option::is_some)) => elected,
        };
        let is_leader = elected.is_ok_and(|in_time| in_time.is_ok());
        if !is_leader {
            return Err(OpenError::Raft(
                "this server could not become the leader in time".into(),
            ));
        }
        Ok(())
    }
}

/// Starts the disk writer. Depending on `mode`, a job runs in the caller that sends it, in a task,
/// or on a thread. For a thread, also returns a receiver that completes when the thread exits.
#[cfg_attr(not(any(test, feature = "test-hooks")), allow(unused_variables))]
fn start_writer(
    tasks: &Tasks,
    writer: Writer,
    mode: WriterMode,
    config: &StoreConfig,
) -> Result<(IoHandle, Option<oneshot::Receiver<()>>), OpenError> {
    Ok(match mode {
        WriterMode::Inline => (IoHandle::Inline(Arc::new(Mutex::new(writer))), None),
        #[cfg(any(test, feature = "test-hooks"))]
        WriterMode::Task(latency) => {
            let io = background::start_simulated_disk(tasks, writer, latency);
            (io, None)
        }
        WriterMode::Thread => {
            let (io, disk_ended) =
                background::start_disk(writer).map_err(|cause| OpenError::Io {
                    file: config.dir.clone(),
                    cause,
                })?;
            (io, Some(disk_ended))
        }
    })
}

/// A running Raft node, and the state that its network layer shares with the rest of the store.
struct Consensus {
    raft: Raft,
    /// Restricts this replica's votes in case its disk was rolled back. See [`start_raft`].
    guard: Arc<RollbackGuard>,
    /// The failure detector, which tracks whether the leader or a quorum is reachable.
    detector: Arc<Detector>,
    /// The followers' progress, for the task that trims the log.
    followers: Arc<Followers>,
}

/// Starts Raft and its rollback guard.
///
/// This replica's disk may have been rolled back, for example to a virtual machine's snapshot. A
/// *survey* therefore asks the other voters where their logs end, and the *guard* withholds this
/// replica's vote from candidates that lack those entries.
async fn start_raft(
    tasks: &Tasks,
    config: &StoreConfig,
    node: u64,
    log: &LogStore,
    machine: StateMachine,
    transport: &Arc<dyn Transport>,
) -> Result<Consensus, OpenError> {
    let settings = raft_config(config).map_err(|error| OpenError::Config(error.to_string()))?;
    let survey_lifetime = config.timing.election_max * survey::LIFETIME_IN_ELECTIONS;
    let guard = Arc::new(RollbackGuard::new(survey_lifetime));
    let detector = Arc::new(Detector::new(node, config.timing));
    let followers = Arc::new(Followers::default());
    let network = Factory {
        followers: followers.clone(),
        transport: transport.clone(),
        guard: guard.clone(),
        detector: detector.clone(),
    };
    let raft = Raft::new(node, Arc::new(settings), network, log.clone(), machine)
        .await
        .map_err(|error| OpenError::Raft(error.to_string()))?;
    detector.metrics.get_or_init(|| raft.metrics());
    let survey = Survey {
        raft: raft.clone(),
        transport: transport.clone(),
        guard: guard.clone(),
    };
    background::start_survey(tasks, survey).await;
    Ok(Consensus {
        raft,
        guard,
        detector,
        followers,
    })
}

/// Starts the tasks that track the leader and hold elections. Returns the state that they update:
/// this replica's own leadership, and its contact with a leader.
fn start_leader_tasks(
    tasks: &Tasks,
    config: &StoreConfig,
    raft: &Raft,
    shared: &SharedState,
    detector: &Arc<Detector>,
) -> (watch::Sender<Option<Epoch>>, LeaderContact) {
    let leadership = watch::Sender::new(None);
    let leader_contact = LeaderContact {
        detector: detector.clone(),
        contact: watch::Sender::new(true),
        leaders: Arc::default(),
        leader_since: Arc::default(),
    };
    background::start_contact(
        tasks,
        raft.clone(),
        leader_contact.clone(),
        config.timing.contact,
    );
    // `roles` reports each change of Raft's vote, role or membership.
    let roles = background::start_roles(tasks, raft);
    background::start_leadership(tasks, roles.clone(), shared, leadership.clone());
    // This stops Raft's heartbeat timer while the leader is the only member, to save CPU.
    background::start_ticker_control(tasks, raft.clone(), roles.clone());
    background::start_elections(tasks, raft.clone(), roles, detector.clone());
    (leadership, leader_contact)
}
