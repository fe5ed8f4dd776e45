//! Reads the statistics of the containers and sandboxes that a CRI client has selected.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use caravel_cri::stats::{self, Sample, unsigned};
use caravel_cri::{Container, Sandbox, Snapshot};
use caravel_kubelet::cri;
use caravel_node_server::stats::network_use;
use caravel_node_server::stats::rates::Rates;
use caravel_node_server::stats::walks::Walks;
use caravel_node_state::pods::Pods;
use caravel_runtime::{Runtime, Stats};
use tokio::time::Instant;

/// How long a call waits for the sizes of writable layers. crictl gives up after 2 s.
const MEASUREMENT_WAIT: Duration = Duration::from_millis(500);

pub(super) struct StatsReader {
    runtime: Arc<dyn Runtime>,
    pods: Pods,
    data_dir: PathBuf,
    /// Derives CPU usage rates from successive readings.
    rates: Rates,
    /// Caches the sizes of writable layers, which are slow to measure.
    size_cache: Walks,
}

impl StatsReader {
    pub fn new(runtime: Arc<dyn Runtime>, pods: Pods, data_dir: PathBuf) -> Self {
        Self {
            runtime,
            pods,
            data_dir,
            rates: Rates::default(),
            size_cache: Walks::default(),
        }
    }

    /// Returns the statistics of the selected containers that are running.
    pub async fn containers(&self, selected: Vec<&Container>) -> Vec<cri::ContainerStats> {
        self.prune();
        let deadline = Instant::now() + MEASUREMENT_WAIT;
        let mut all = Vec::new();
        for container in selected {
            all.extend(self.container(container, deadline).await);
        }
        all
    }

    /// Returns the statistics of the selected sandboxes that have a cgroup.
    pub async fn sandboxes(
        &self,
        snapshot: &Snapshot,
        selected: Vec<&Arc<Sandbox>>,
    ) -> Vec<cri::SandboxStats> {
        self.prune();
        let deadline = Instant::now() + MEASUREMENT_WAIT;
        let mut all = Vec::new();
        for sandbox in selected {
            // This is absent if only containers from before a reboot are left.
            let Some(runtime_sandbox) = &sandbox.runtime else {
                continue;
            };
            let Ok(counters) = self.runtime.pod_stats(&sandbox.uid).await else {
                continue;
            };
            let sample = self.sample(&sandbox.uid, counters);
            let mut containers = Vec::new();
            for container in Vec::from_iter(snapshot.containers_of(sandbox)) {
                containers.extend(self.container(container, deadline).await);
            }
            let pid = snapshot.containers_of(sandbox).find_map(Container::pid);
            let interfaces = match pid {
                Some(pid) if runtime_sandbox.netns.is_some() => interfaces_of(pid),
                _ => Vec::new(),
            };
            all.push(stats::of_sandbox(sandbox, &sample, interfaces, containers));
        }
        all
    }

    async fn container(
        &self,
        container: &Container,
        deadline: Instant,
    ) -> Option<cri::ContainerStats> {
        let is_running = container.pid().is_some();
        if !is_running {
            return None;
        }
        let id = container.id();
        let sample = self.sample(id, self.runtime.stats(id).await.ok()?);
        let runtime = self.runtime.clone();
        let owned_id = id.to_owned();
        // `Runtime::written` measures the writable layer by walking its directories.
        let walk = async move { runtime.written(&owned_id).await.ok() };
        let written = self.size_cache.size(id, deadline, walk).await;
        let directory = &self.data_dir;
        let layer = written.map(|written| stats::file_system(directory, written, sample.at));
        Some(stats::of_container(container, &sample, layer))
    }

    fn sample(&self, id: &str, stats: Stats) -> Sample {
        // Record this reading, so that `rates.of` returns the updated CPU usage rate.
        self.rates
            .add_sample(id, stats.cpu_nanos, std::time::Instant::now());
        Sample {
            at: caravel_host::clock::machine_now(),
            nanocores: self.rates.of(id),
            stats,
        }
    }

    /// Forgets the measurements of containers and pods that no longer exist.
    fn prune(&self) {
        self.size_cache.prune();
        let pods = self.pods.list();
        let containers = pods.iter().flat_map(|pod| pod.containers.values());
        let ids = containers.filter_map(|container| container.id.as_deref());
        let known = BTreeSet::from_iter(ids.chain(pods.iter().map(|pod| pod.uid.as_str())));
        self.rates.retain(&known);
    }
}

fn interfaces_of(pid: i32) -> Vec<cri::InterfaceUsage> {
    let all = network_use::of_process(pid).into_iter();
    let described = all.map(|(name, usage)| cri::InterfaceUsage {
        name,
        rx_bytes: unsigned(usage.receive_bytes),
        rx_errors: unsigned(usage.receive_errors),
        tx_bytes: unsigned(usage.transmit_bytes),
        tx_errors: unsigned(usage.transmit_errors),
    });
    described.collect()
}
