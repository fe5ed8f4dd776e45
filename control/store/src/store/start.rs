//! Starts a replica on what was read from its disk: the disk thread, Raft, and the background tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::timeout;

use super::{Inner, Owner, Store, read};
use crate::disk::io::{IoHandle, Writer};
use crate::disk::open::{OpenError, Recovered};
use crate::objects::txn::Epoch;
use crate::raft::detector::Detector;
use crate::raft::link::Factory;
use crate::raft::log::LogStore;
use crate::raft::machine::{Machine, Raft, SharedState};
use crate::raft::raft_config;
use crate::raft::rollback::RollbackGuard;
use crate::raft::transport::Transport;
use crate::replication::members::Members;
use crate::replication::peer::Installation;
use crate::replication::propose::Route;
use crate::replication::retention::{Followers, Retention};
use crate::replication::survey::{self, Survey};
use crate::store::background::{self, LeaderContact, Owned};
use crate::store::config::{BackendKind, StoreConfig};
use crate::store::latency::Durations;
use crate::watch::Hub;

/// How long a single voter may take to elect itself.
const SELF_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

impl Store {
    /// Starts the replica. The future is boxed because an `async fn` is compiled in each crate that
    /// polls it. This way Raft is compiled only once, with this crate's optimizations.
    #[inline(never)]
    pub(crate) fn start(
        config: StoreConfig,
        found: Recovered,
        transport: Arc<dyn Transport>,
        owner: Owner,
    ) -> BoxFuture<'static, Result<Store, OpenError>> {
        Box::pin(Store::start_unboxed(config, found, transport, owner))
    }

    async fn start_unboxed(
        config: StoreConfig,
        found: Recovered,
        transport: Arc<dyn Transport>,
        owner: Owner,
    ) -> Result<Store, OpenError> {
        let Recovered {
            mut writer,
            tail,
            state,
            applied,
            membership,
            identity,
            lost,
        } = found;
        if let Some(lost) = lost {
            return Err(OpenError::Lost(Box::new(lost)));
        }
        let (flushes, appends) = (writer.flushes(), writer.appends());
        let encryptor = writer.encryptor();
        let alarm =
            (config.backend == BackendKind::Sled).then(|| writer.watch_room(config.dir.clone()));
        let tasks = Owned::default();
        let (io, disk_ended) = start_writer(&tasks, writer, owner, &config)?;
        let hub = Hub::new(config.rings, state.revision());
        let served = Arc::new(SharedState::new(state, hub, applied));
        let log = LogStore::new(tail, io.clone(), config.supports);
        let machine = Machine::new(served.clone(), applied, membership, io.clone(), &config);
        let Consensus {
            raft,
            guard,
            detector,
            followers,
        } = start_raft(&tasks, &config, identity.node, &log, machine, &transport).await?;
        let (leadership, leader) = start_leader_tasks(&tasks, &config, &raft, &served, &detector);
        background::start_view_maintenance(&tasks, &served);
        background::start_housekeeping(&tasks, &served, log.tail.clone());
        let retention = Retention {
            raft: raft.clone(),
            served: served.clone(),
            tail: log.tail.clone(),
            encryptor: encryptor.clone(),
            followers,
            alarm: alarm.clone(),
            limits: config.limits,
            patience: config.timing.stall,
        };
        tasks.spawn("retention", retention.run());
        let members = Members { raft: raft.clone() };
        if let Some(alarm) = &alarm {
            alarm.set_transport(transport.clone());
            background::start_hand_over(&tasks, members.clone(), alarm.clone());
            let (tail, limits) = (log.tail.clone(), config.limits.reclaim);
            background::start_reclaim(&tasks, served.clone(), tail, io.clone(), limits);
        }
        let route = Route {
            raft: raft.clone(),
            transport: transport.clone(),
            served: served.clone(),
            detector: detector.clone(),
            leader_within: config.timing.leader_within,
        };
        let proposer = background::start_proposer(&tasks, route, &config);
        let count = Arc::new(Semaphore::new(config.limits.proposals));
        let bytes = Arc::new(Semaphore::new(config.limits.proposal_bytes));
        let disk_ended = Mutex::new(disk_ended);
        let inner = Inner {
            config,
            identity,
            served,
            raft,
            members,
            log,
            io,
            encryptor,
            transport,
            rounds: read::Rounds::default(),
            leadership,
            detector,
            contact: leader.contact,
            leaders: leader.leaders,
            led: leader.led,
            flushes,
            appends,
            commits: Durations::default(),
            proposer,
            count,
            bytes,
            halt: tasks.halt.clone(),
            tasks,
            disk_ended,
            alarm,
            guard,
            installation: Installation::default(),
            level_gate: tokio::sync::Mutex::default(),
        };
        let store = Store {
            inner: Arc::new(inner),
        };
        store.begin().await?;
        store.inner.served.hub.end_replay();
        Ok(store)
    }

    /// Initializes a new cluster if `bootstrap` is set. A single voter elects itself without waiting for an election
    /// timeout.
    async fn begin(&self) -> Result<(), OpenError> {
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
            if !config.bootstrap {
                return Ok(());
            }
            let members = BTreeMap::from([(identity.node, config.address.clone())]);
            self.form(members).await?;
        }
        let me = identity.node;
        let lone = raft
            .with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([me]))
            .await;
        let lone = lone.map_err(|error| failed(&error))?;
        if lone {
            if initialized {
                raft.trigger()
                    .elect(false)
                    .await
                    .map_err(|error| failed(&error))?;
            }
            let mut leadership = self.leadership();
            let led = tokio::select! {
                biased;
                // If an entry cannot be applied, report that and not the timeout.
                why = self.failure() => return Err(OpenError::Raft(why)),
                led = timeout(SELF_ELECTION_TIMEOUT, leadership.wait_for(Option::is_some)) => led,
            };
            if !matches!(led, Ok(Ok(_))) {
                return Err(OpenError::Raft(
                    "this server could not become the leader in time".into(),
                ));
            }
        }
        Ok(())
    }
}

/// Hands the disk writer to its `owner`. For a thread, also returns a receiver that completes when
/// the thread exits.
#[cfg_attr(not(any(test, feature = "test-hooks")), allow(unused_variables))]
fn start_writer(
    tasks: &Owned,
    writer: Writer,
    owner: Owner,
    config: &StoreConfig,
) -> Result<(IoHandle, Option<oneshot::Receiver<()>>), OpenError> {
    Ok(match owner {
        Owner::Sender => (IoHandle::Inline(Arc::new(Mutex::new(writer))), None),
        #[cfg(any(test, feature = "test-hooks"))]
        Owner::Task(latency) => {
            let io = background::start_simulated_disk(tasks, writer, latency);
            (io, None)
        }
        Owner::Thread => {
            let started = background::start_disk(writer).map_err(|cause| OpenError::Io {
                file: config.dir.clone(),
                cause,
            })?;
            (started.0, Some(started.1))
        }
    })
}

/// A running Raft node, and the state that its network layer shares with the rest of the store.
struct Consensus {
    raft: Raft,
    guard: Arc<RollbackGuard>,
    detector: Arc<Detector>,
    followers: Arc<Followers>,
}

/// Starts Raft, and the survey of the other voters that opens the rollback guard.
async fn start_raft(
    tasks: &Owned,
    config: &StoreConfig,
    node: u64,
    log: &LogStore,
    machine: Machine,
    transport: &Arc<dyn Transport>,
) -> Result<Consensus, OpenError> {
    let settings = raft_config(config).map_err(|error| OpenError::Config(error.to_string()))?;
    // The survey asks the other voters for their logs, in case this replica's disk was rolled
    // back. The guard then refuses candidates that lack those entries.
    let survey_lifetime = config.timing.election_max * survey::ELECTIONS;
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
    tasks: &Owned,
    config: &StoreConfig,
    raft: &Raft,
    served: &SharedState,
    detector: &Arc<Detector>,
) -> (watch::Sender<Option<Epoch>>, LeaderContact) {
    let leadership = watch::Sender::new(None);
    let leader = LeaderContact {
        detector: detector.clone(),
        contact: watch::Sender::new(true),
        leaders: Arc::default(),
        led: Arc::default(),
    };
    background::start_contact(tasks, raft.clone(), leader.clone(), config.timing.contact);
    let roles = background::start_roles(tasks, raft);
    background::start_leadership(tasks, roles.clone(), served, leadership.clone());
    background::start_ticker_control(tasks, raft.clone(), roles.clone());
    background::start_elections(tasks, raft.clone(), roles, detector.clone());
    (leadership, leader)
}
