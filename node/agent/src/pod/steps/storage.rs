//! Limits on a pod's local disk use: `emptyDir.sizeLimit` and `ephemeral-storage`.
//!
//! The kernel does not enforce them: the use is measured, and a pod above a limit is evicted.
//! Upstream: pkg/kubelet/eviction.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::Quantity;
use caravel_host::spawn_blocking;
use caravel_node_state::api::Api;
use caravel_node_state::events::Events;
use caravel_node_state::machine::MachineInfo;
use caravel_node_state::metrics::{self, METRICS};
use caravel_node_state::pods::Pods;
use caravel_pod::resources::{limits, parse_limits};
use caravel_pod::spec::containers;
use caravel_runtime::Runtime;
use caravel_runtime::cgroup::stats::disk;
use caravel_volumes::Mounter;
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use tokio::sync::{Semaphore, mpsc};

use crate::config::NodeConfig;
use crate::config::eviction::EvictionPolicy;
use crate::pod::paths::PodPaths;

mod guard;
mod monitor;
mod mounts;

pub(crate) use guard::over_size_message;
pub(crate) use mounts::LostMount;

const PERIOD: Duration = Duration::from_secs(10);
const RESOURCE: &str = "ephemeral-storage";

#[derive(Clone)]
pub(crate) struct StorageMonitor {
    paths: PodPaths,
    machine: Arc<dyn MachineInfo>,
    runtime: Arc<dyn Runtime>,
    mounter: Arc<dyn Mounter>,
    api: Api,
    pods: Pods,
    events: Events,
    eviction: EvictionPolicy,
    /// Allows only one volume's files to be counted at a time.
    counting: Arc<Semaphore>,
}

impl StorageMonitor {
    pub fn new(
        config: &NodeConfig,
        machine: Arc<dyn MachineInfo>,
        runtime: Arc<dyn Runtime>,
        mounter: Arc<dyn Mounter>,
        api: Api,
        pods: Pods,
        events: Events,
    ) -> Self {
        Self {
            paths: PodPaths::new(config),
            eviction: config.eviction.clone(),
            machine,
            runtime,
            mounter,
            api,
            pods,
            events,
            counting: Arc::new(Semaphore::new(1)),
        }
    }

    /// Monitors the pod's storage, and returns the eviction message once the pod exceeds a limit.
    /// Returns `None` if there is nothing to monitor or the pod has terminated. Containers that
    /// must restart because their mount of a network volume has gone stale are sent to `lost`.
    pub async fn watch(&self, pod: &Pod, lost: &mpsc::Sender<LostMount>) -> Option<String> {
        // `monitor::watch` checks the health of the pod's claims and NFS volumes. It reports their
        // problems in Events, and never causes an eviction.
        let watch_volumes = async {
            monitor::watch(self, pod, lost).await;
            None::<String>
        };
        // A branch that yields `None` is disabled, and the other one keeps running.
        tokio::select! {
            Some(why) = self.over_limit(pod) => Some(why),
            Some(why) = watch_volumes => Some(why),
            else => None,
        }
    }

    /// Measures the pod's disk use every `PERIOD`, and returns the eviction message for the first
    /// limit that is exceeded. Returns `None` if the pod has no limits or is no longer active.
    async fn over_limit(&self, pod: &Pod) -> Option<String> {
        let spec = pod.spec.as_ref()?;
        // The pod's limit is the total of its containers' limits.
        let pod_limit = limits(spec).remove(RESOURCE);
        let has_limit = pod_limit.is_some()
            || empty_dirs_on_disk(spec)
                .iter()
                .any(|(_, limit)| limit.is_some());
        if !has_limit {
            return None;
        }
        loop {
            tokio::time::sleep(PERIOD).await;
            let current_state = self
                .pods
                .by_uid(pod.metadata.uid.as_ref()?)
                .filter(|state| caravel_pod::status::is_active(&state.pod))?;
            let mut pod_used = 0;
            // First, check each emptyDir against its `sizeLimit`.
            for (name, limit) in empty_dirs_on_disk(spec) {
                let used = size(
                    self.paths
                        .directory(pod)
                        .join("volumes/kubernetes.io~empty-dir")
                        .join(name),
                )
                .await;
                if let Some(limit) = exceeded(limit, used) {
                    metrics::count(&METRICS.evictions, &["emptydirfs.limit"]);
                    return Some(format!(
                        "Usage of EmptyDir volume {name:?} exceeds the limit \"{limit}\". "
                    ));
                }
                pod_used += used;
            }
            // Second, check each container against its own limit. If `pod_limit` is `None`, no
            // container has a limit, so the containers need not be measured.
            if pod_limit.is_none() {
                continue;
            }
            for container in containers(spec).collect::<Vec<_>>() {
                let name = &container.name;
                let Some(id) = current_state
                    .containers
                    .get(name)
                    .and_then(|known| known.id.as_ref())
                else {
                    continue;
                };
                // A container is charged for its writable layer and its logs.
                let used = self.runtime.written(id).await.unwrap_or_default().bytes
                    + size(self.paths.log_directory(pod).join(name)).await;
                let container_limit = parse_limits(container.resources.as_ref()).remove(RESOURCE);
                if let Some(limit) = exceeded(container_limit, used) {
                    metrics::count(&METRICS.evictions, &["ephemeralcontainerfs.limit"]);
                    return Some(format!(
                        "Container {name} exceeded its local ephemeral storage limit \"{limit}\". "
                    ));
                }
                pod_used += used;
            }
            // Third, check the emptyDirs and the containers together against the pod's limit.
            if let Some(limit) = exceeded(pod_limit, pod_used) {
                metrics::count(&METRICS.evictions, &["ephemeralpodfs.limit"]);
                return Some(format!(
                    "Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "
                ));
            }
        }
    }
}

/// The emptyDir volumes that are not in memory, with their limits.
fn empty_dirs_on_disk(spec: &PodSpec) -> Vec<(&str, Option<Quantity>)> {
    let volumes = spec.volumes.iter().flatten().filter_map(|volume| {
        let source = volume
            .empty_dir
            .as_ref()
            .filter(|source| source.medium.as_deref().is_none_or(str::is_empty))?;
        Some((
            volume.name.as_str(),
            source
                .size_limit
                .as_ref()
                .and_then(|limit| limit.try_into().ok()),
        ))
    });
    volumes.collect()
}

/// Returns `limit` if `used` exceeds it. A limit of zero means no limit.
fn exceeded(limit: Option<Quantity>, used: u64) -> Option<Quantity> {
    limit.filter(|limit| !limit.is_zero() && used > limit.value().unsigned_abs())
}

async fn size(directory: PathBuf) -> u64 {
    spawn_blocking(move || disk(&directory).bytes).await
}
