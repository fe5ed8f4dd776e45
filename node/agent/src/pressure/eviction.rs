//! Node-pressure eviction, which follows `pkg/kubelet/eviction`. A [`Shortage`] is a hard or soft
//! eviction threshold that has been met for its whole grace period. Every 10 s, `synchronize` takes
//! these steps:
//!
//! 1. `observe` measures the node, sets its pressure conditions, and returns the shortages.
//! 2. If a disk is short, unused images, containers and logs are deleted.
//! 3. If a shortage remains, `evict_one` evicts one pod, unless `is_waiting` finds that the
//!    previous eviction has not taken effect yet. On a short disk, the pods whose volumes are over
//!    their size go first.

pub(crate) mod admission;
mod measure;
mod pressure;
mod rank;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_host::spawn_blocking;
use caravel_logs::KeptLogs;
use caravel_node_state::events::Events;
use caravel_node_state::health::Health;
use caravel_node_state::machine::MachineInfo;
use caravel_node_state::metrics::{self, METRICS};
use caravel_node_state::pods::Pods;
use caravel_runtime::Runtime;
use caravel_supervisor::{Component, busy};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::image_collection::ImageCollector;
use crate::config::allocatable::SystemReserved;
use crate::config::eviction::{EvictionPolicy, Signal};
use crate::pod::paths::PodPaths;
use crate::pod::steps::logs;
use crate::pod::termination::{Cause, IMMEDIATE_GRACE_SECONDS, StopRequest, Termination};
use pressure::{History, Shortage};

const PERIOD: Duration = Duration::from_secs(10);
/// How long an evicted pod may take to release its resources before the next one is evicted.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Eviction {
    pub node: String,
    pub policy: EvictionPolicy,
    pub reserved: SystemReserved,
    pub cgroup_parent: String,
    pub paths: PodPaths,
    pub runtime: Arc<dyn Runtime>,
    pub machine: Arc<dyn MachineInfo>,
    pub pods: Pods,
    /// The requests to stop pods, by UID. The task that runs each pod carries them out.
    pub stop_requests: watch::Sender<BTreeMap<String, StopRequest>>,
    pub health: watch::Sender<Health>,
    pub events: Events,
    /// The archive of the logs of removed containers.
    pub kept_logs: Arc<KeptLogs>,
    pub images: ImageCollector,
}

/// The state that survives a restart of the eviction task. Without it, a restart would clear the
/// pressure conditions, and could evict the next pod too early.
#[derive(Default)]
struct State {
    history: History,
    last: Option<LastEviction>,
}

struct LastEviction {
    uid: String,
    at: Instant,
    soft: bool,
}

impl Eviction {
    /// Returns the eviction loop as a supervised task. Measuring or deleting a pod's files can take
    /// very long. `may_block` keeps that from counting as a stall, which would make the node
    /// NotReady.
    pub fn component(self) -> Component {
        let inputs = (Arc::new(self), Arc::default());
        Component::restarting("eviction", inputs, |(eviction, state)| {
            Self::run(eviction, state)
        })
        .may_block()
    }

    async fn run(self: Arc<Self>, state: Arc<Mutex<State>>) {
        let mut state = state.lock().await;
        loop {
            self.synchronize(&mut state).await;
            tokio::time::sleep(PERIOD).await;
        }
    }

    async fn synchronize(&self, state: &mut State) {
        let mut shortages = self.observe(state);
        // After a restart of the daemon, wait until the existing pods have been recovered.
        if !self.pods.are_known() {
            return;
        }
        let mut resources: Vec<_> = shortages
            .iter()
            .map(|shortage| shortage.signal.resource())
            .collect();
        resources.sort_unstable();
        resources.dedup();
        for resource in resources {
            let message = format!("Attempting to reclaim {resource}");
            self.events
                .warn_node(&self.node, "EvictionThresholdMet", message);
        }
        // Free disk space in three stages, and measure again after each, so that a later stage
        // deletes nothing once there is enough space.
        if shortages.iter().any(|shortage| shortage.signal.is_disk()) {
            self.reclaim_disk(&shortages).await;
            shortages = self.observe(state);
            // Next come the archived logs, half of them at a time.
            while self.halve_archived_logs(&shortages).await {
                shortages = self.observe(state);
            }
            // The logs of all terminated pods come last.
            self.delete_logs(&shortages, |_any_reason| true).await;
            shortages = self.observe(state);
        }
        // The next shortage is tried only if no pod can be evicted for this one.
        for shortage in shortages {
            if self.is_waiting(state, shortage) || self.evict_one(state, shortage).await {
                return;
            }
        }
    }

    /// Measures the node and updates its pressure conditions. Returns the thresholds that call for
    /// an eviction.
    fn observe(&self, state: &mut State) -> Vec<Shortage> {
        // The supervisor reports a stall if this guard is held for too long.
        let _stall_guard = busy();
        let now = Instant::now();
        let levels = caravel_host::blocking(|| measure::node_levels(self));
        let shortages = state.history.observe(&self.policy, &levels, now);
        let pressures = state.history.pressures(self.policy.transition, now);
        self.health.send_if_modified(|health| {
            let has_changed = health.pressures != pressures;
            health.pressures = pressures;
            has_changed
        });
        shortages
    }

    /// Whether one of the shortages concerns the file system of `path`.
    fn is_short_of_space(&self, shortages: &[Shortage], path: &Path) -> bool {
        shortages
            .iter()
            .any(|shortage| measure::is_measured_by(&self.paths, shortage.signal, path))
    }

    /// Deletes the logs of evicted pods, the writable layers of exited containers, and unused images.
    async fn reclaim_disk(&self, shortages: &[Shortage]) {
        self.delete_logs(shortages, |reason| reason == Some("Evicted"))
            .await;
        if self.is_short_of_space(shortages, self.paths.data_dir()) {
            if let Err(error) = self.runtime.prune().await {
                tracing::warn!(%error, "exited containers not collected");
            }
            self.images.delete_unused().await;
        }
    }

    /// Deletes half of the archived logs if their file system is short of space. Returns false if
    /// there is enough space, or if no archived logs are left.
    async fn halve_archived_logs(&self, shortages: &[Shortage]) -> bool {
        let directory = self.paths.data_dir();
        let logs = self.kept_logs.clone();
        self.is_short_of_space(shortages, directory)
            && spawn_blocking(move || logs.archive.release_half()).await
    }

    /// Deletes the logs of terminated pods, if the logs' file system is short of space. `selects`
    /// chooses the pods by their `status.reason`.
    async fn delete_logs(&self, shortages: &[Shortage], selects: fn(Option<&str>) -> bool) {
        if !self.is_short_of_space(shortages, self.paths.pod_logs()) {
            return;
        }
        let paths = self.paths.clone();
        let pods = self.pods.clone();
        spawn_blocking(move || {
            for view in pods.list() {
                let reason = view
                    .pod
                    .status
                    .as_ref()
                    .and_then(|status| status.reason.as_deref());
                if view.cleaned && selects(reason) && paths.log_directory(&view.pod).exists() {
                    logs::remove_all(&paths, &view.pod);
                }
            }
        })
        .await;
    }

    /// Whether `shortage` must wait for the last eviction to take effect. The wait always ends once
    /// the evicted pod is `cleaned`: its containers, IP address and volumes are released.
    fn is_waiting(&self, state: &State, shortage: Shortage) -> bool {
        state.last.as_ref().is_some_and(|last| {
            let is_recent = last.at.elapsed() < CLEANUP_TIMEOUT;
            let view = self.pods.by_uid(&last.uid).filter(|view| !view.cleaned);
            view.is_some_and(|view| {
                if last.soft {
                    // A soft eviction may have a long grace period. Another soft shortage waits for
                    // as long as the pod's containers run, but a hard shortage does not wait.
                    shortage.soft && (view.runs || is_recent)
                } else {
                    // After a hard eviction, every shortage waits for up to `CLEANUP_TIMEOUT`.
                    is_recent
                }
            })
        })
    }

    /// Selects one pod and requests its eviction. Returns false if no pod can be evicted.
    async fn evict_one(&self, state: &mut State, shortage: Shortage) -> bool {
        let Shortage { signal, soft, .. } = shortage;
        // Measuring the pods' disk usage can take any time, so for a disk signal the supervisor
        // does not check for a stall.
        let _stall_guard = (!signal.is_disk()).then(busy);
        // The grace period in seconds. A negative `max_pod_grace` means no limit.
        let grace = if !soft {
            IMMEDIATE_GRACE_SECONDS
        } else if self.policy.max_pod_grace < 0 {
            i64::MAX
        } else {
            self.policy.max_pod_grace.max(IMMEDIATE_GRACE_SECONDS)
        };
        // Skip pods that are already being stopped with this grace period or a shorter one.
        // Otherwise a pod that cannot be stopped would be selected forever.
        let is_new = |uid: &str| {
            let stop_requests = self.stop_requests.borrow();
            (stop_requests.get(uid)).is_none_or(|stop_request| stop_request.grace() > grace)
        };
        let mut over_size = caravel_host::blocking(|| measure::over_size(self, signal));
        over_size.retain(|(uid, _)| is_new(uid));
        if !over_size.is_empty() {
            for (uid, message) in over_size {
                let cause = Cause::StorageLimit;
                self.evict(
                    state,
                    shortage,
                    uid,
                    Termination {
                        cause,
                        message,
                        grace,
                    },
                );
            }
            return true;
        }
        let mut candidates = measure::candidates(self, signal).await;
        let least = rank::least_usage(signal, shortage.threshold);
        candidates.retain(|candidate| candidate.used >= least && is_new(&candidate.uid));
        let Some(victim) = rank::first(candidates) else {
            return false;
        };
        let show = |amount: i64| match signal {
            Signal::Memory | Signal::NodeFs | Signal::ImageFs => format!("{}Ki", amount / 1024),
            _ => amount.to_string(),
        };
        let message = format!(
            "The node was low on resource: {}. Threshold quantity: {}, available: {}. The pod was using {}, request is {}.",
            signal.resource(),
            show(shortage.threshold),
            show(shortage.available),
            show(victim.used),
            show(victim.requested)
        );
        let cause = Cause::NodePressure;
        self.evict(
            state,
            shortage,
            victim.uid,
            Termination {
                cause,
                message,
                grace,
            },
        );
        true
    }

    fn evict(&self, state: &mut State, shortage: Shortage, uid: String, termination: Termination) {
        let signal = shortage.signal.name();
        metrics::count(&METRICS.evictions, &[signal]);
        tracing::warn!(uid, signal, "evicting a pod");
        let stop_request = StopRequest::Terminate(termination);
        self.stop_requests
            .send_modify(|all| drop(all.insert(uid.clone(), stop_request)));
        state.last = Some(LastEviction {
            uid,
            at: Instant::now(),
            soft: shortage.soft,
        });
    }
}
