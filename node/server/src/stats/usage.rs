//! Samples the cgroup counters of pods and containers, and those of the machine. Each sample has
//! its own timestamp.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use caravel_host::spawn_blocking;
use caravel_node_state::pods::PodView;
use caravel_runtime::cgroup::Hierarchy;
use caravel_runtime::cgroup::details::{self, Details};
use caravel_runtime::{ContainerState, DiskUsage, Stats};
use jiff::Timestamp;

use super::disks;
use super::network_use::{self, Interfaces};
use super::open_files::{self, OpenFiles};
use super::rates::Rates;
use crate::state::State;

/// One pod with its running containers.
#[derive(Debug, Default)]
pub(crate) struct PodStats {
    pub view: Arc<PodView>,
    pub at: Timestamp,
    pub stats: Stats,
    pub details: Details,
    pub containers: Vec<ContainerStats>,
    /// Empty for a pod with `hostNetwork`.
    pub network: Interfaces,
}

#[derive(Debug, Default)]
pub(crate) struct ContainerStats {
    pub name: String,
    pub id: String,
    pub started: Option<Timestamp>,
    pub pid: Option<i32>,
    pub at: Timestamp,
    pub stats: Stats,
    pub details: Details,
    pub files: OpenFiles,
    /// The size of the writable layer, or `None` until it has been measured.
    pub writable_layer: Option<DiskUsage>,
}

/// Which statistics are collected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatsScope {
    /// Only the cheap `stats` counters, which are requested every few seconds.
    Counters,
    /// All fields, for the pods that have a cgroup. The value is the deadline for measuring
    /// writable layers.
    Everything(tokio::time::Instant),
}

pub(crate) async fn pods(state: &State, scope: StatsScope) -> Vec<PodStats> {
    let mut list = Vec::new();
    for view in state.pods.list() {
        let mut containers = Vec::new();
        for (name, container) in &view.containers {
            if let Some(id) = container.id.as_ref().filter(|_| container.running) {
                containers.extend(container_stats(state, name, id).await);
            }
        }
        list.push(PodStats {
            at: caravel_host::clock::machine_now(),
            stats: state.runtime.pod_stats(&view.uid).await.unwrap_or_default(),
            view,
            containers,
            ..PodStats::default()
        });
    }
    update_rates(&state.cpu_rates, &list);
    let StatsScope::Everything(deadline) = scope else {
        return list;
    };
    // Forget the cached directory sizes that were not requested recently.
    state.tree_sizes.prune();
    list.retain(|pod| !pod.stats.cgroup.is_empty());
    for pod in &mut list {
        for container in &mut pod.containers {
            container.writable_layer = disks::writable_layer(state, &container.id, deadline).await;
        }
    }
    spawn_blocking(move || {
        let hierarchy = Hierarchy::detect();
        for pod in &mut list {
            read_details(&hierarchy, pod);
        }
        list
    })
    .await
}

/// Reads the cgroup details, open files and network counters of a pod. Blocks.
fn read_details(hierarchy: &Hierarchy, pod: &mut PodStats) {
    pod.details = details::read(hierarchy, &pod.stats.cgroup);
    for container in &mut pod.containers {
        container.details = details::read(hierarchy, &container.stats.cgroup);
        container.files = open_files::of(&container.details.processes);
    }
    // Any process of the pod shows the counters of the pod's network namespace.
    let process = pod.containers.iter().find_map(|container| container.pid);
    if let Some(pid) = process.filter(|_| pod.view.netns.is_some()) {
        pod.network = network_use::of_process(pid);
    }
}

/// Returns `None` if the container has exited meanwhile, which removes its cgroup.
async fn container_stats(state: &State, name: &str, id: &str) -> Option<ContainerStats> {
    let running = match state.runtime.state(id).await {
        Ok(ContainerState::Running(process)) => Some(process),
        _ => None,
    };
    let at = caravel_host::clock::machine_now();
    let stats = state.runtime.stats(id).await.ok()?;
    if stats.cpu_nanos == 0 && stats.memory_usage == 0 {
        return None;
    }
    Some(ContainerStats {
        name: name.to_owned(),
        id: id.to_owned(),
        started: running.map(|process| process.started_at),
        pid: running.map(|process| process.pid),
        at,
        stats,
        ..ContainerStats::default()
    })
}

/// The counters of the whole machine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MachineStats {
    pub at: Timestamp,
    pub cpu_nanos: u64,
    pub memory_total: u64,
    pub memory_available: u64,
}

impl MachineStats {
    /// The memory that cannot be reclaimed at once.
    pub fn working_set(&self) -> u64 {
        self.memory_total.saturating_sub(self.memory_available)
    }
}

pub(crate) fn machine(state: &State) -> MachineStats {
    let (available, total) = state.machine.memory().unwrap_or_default();
    let machine = MachineStats {
        at: caravel_host::clock::machine_now(),
        cpu_nanos: state.machine.cpu_nanos(),
        memory_total: total.try_into().unwrap_or(0),
        memory_available: available.try_into().unwrap_or(0),
    };
    // Record a sample for the CPU usage rate. The empty ID stands for the whole machine.
    state
        .cpu_rates
        .add_sample("", machine.cpu_nanos, Instant::now());
    machine
}

/// When the machine started.
pub(crate) fn booted() -> Option<Timestamp> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    Timestamp::from_second(line.trim().parse().ok()?).ok()
}

/// Records a CPU sample for each pod and container, and forgets those that no longer exist.
fn update_rates(rates: &Rates, pods: &[PodStats]) {
    let now = Instant::now();
    let containers = pods.iter().flat_map(|pod| &pod.containers);
    let counters = containers.map(|container| (container.id.as_str(), container.stats.cpu_nanos));
    let of_pods = pods
        .iter()
        .map(|pod| (pod.view.uid.as_str(), pod.stats.cpu_nanos));
    let counters: Vec<_> = counters.chain(of_pods).collect();
    for (id, cpu_nanos) in &counters {
        rates.add_sample(id, *cpu_nanos, now);
    }
    let known: BTreeSet<&str> = counters.iter().map(|(id, _)| *id).collect();
    rates.retain(&known);
}
