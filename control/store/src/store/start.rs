//! Starts a replica on what was read from its disk: the disk thread, Raft, and the background tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::{Inner, Owner, Store, read};
use crate::background::{self, Owned};
use crate::config::{BackendKind, StoreConfig};
use crate::disk::io::IoHandle;
use crate::disk::open::{OpenError, Recovered};
use crate::latency::Durations;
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
use crate::watch::Hub;

/// How long a single voter may take to elect itself.
const SELF_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);

impl Store {
    /// An `async fn` is compiled in each crate that polls it. The box keeps Raft in this crate: compiled once, and optimized.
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
        let (io, disk_ended) = match owner {
            Owner::Sender => (IoHandle::Inline(Arc::new(Mutex::new(writer))), None),
            #[cfg(any(test, feature = "test-hooks"))]
            Owner::Task(latency) => {
                let io = background::start_simulated_disk(&tasks, writer, latency);
                (io, None)
            }
            Owner::Thread => {
                let started = background::start_disk(writer).map_err(|cause| OpenError::Io {
                    file: config.dir.clone(),
                    cause,
                })?;
                (started.0, Some(started.1))
            }
        };
        let hub = Hub::new(config.rings, state.revision());
        let served = Arc::new(SharedState::new(state, hub, applied));
        let log = LogStore::new(tail, io.clone(), config.supports);
        let machine = Machine::new(served.clone(), applied, membership, io.clone(), &config);
        let settings =
            raft_config(&config).map_err(|error| OpenError::Config(error.to_string()))?;
        let survey_lifetime = config.timing.election_max * survey::ELECTIONS;
        let guard = Arc::new(RollbackGuard::new(survey_lifetime));
        let detector = Arc::new(Detector::new(identity.node, config.timing));
        let followers = Arc::new(Followers::default());
        let network = Factory {
            followers: followers.clone(),
            transport: transport.clone(),
            guard: guard.clone(),
            detector: detector.clone(),
        };
        let raft = Raft::new(
            identity.node,
            Arc::new(settings),
            network,
            log.clone(),
            machine,
        )
        .await
        .map_err(|error| OpenError::Raft(error.to_string()))?;
        detector.metrics.get_or_init(|| raft.metrics());
        let survey = Survey {
            raft: raft.clone(),
            transport: transport.clone(),
            guard: guard.clone(),
        };
        background::start_survey(&tasks, survey).await;
        let leadership = watch::Sender::new(None);
        let contact = watch::Sender::new(true);
        let leaders = Arc::new(AtomicU64::new(0));
        let led: Arc<Mutex<Option<Instant>>> = Arc::default();
        let seen = background::LeaderContact {
            detector: detector.clone(),
            contact: contact.clone(),
            leaders: leaders.clone(),
            led: led.clone(),
        };
        background::start_contact(&tasks, raft.clone(), seen, config.timing.contact);
        let roles = background::start_roles(&tasks, &raft);
        background::start_leadership(&tasks, roles.clone(), &served, leadership.clone());
        background::start_ticker_control(&tasks, raft.clone(), roles.clone());
        background::start_elections(&tasks, raft.clone(), roles, detector.clone());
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
            let reclaim = config.limits.reclaim;
            background::start_reclaim(
                &tasks,
                served.clone(),
                log.tail.clone(),
                io.clone(),
                reclaim,
            );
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
            contact,
            leaders,
            led,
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
