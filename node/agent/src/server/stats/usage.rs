//! What pods, containers and the machine use at this moment: counters of their cgroups, each with the time it was read at.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use caravel_runtime::cgroup::Hierarchy;
use caravel_runtime::cgroup::details::{self, Details};
use caravel_runtime::{ContainerState, Stats, Written};
use jiff::Timestamp;
use parking_lot::Mutex;

use super::disks;
use super::network_use::{self, Interfaces};
use super::open_files::{self, OpenFiles};
use crate::PodView;
use crate::server::State;
use crate::spawn::blocking;

/// A rate over less than this would be noise: the last one is given again.
const WINDOW: Duration = Duration::from_secs(5);

/// One pod with its running containers.
#[derive(Debug, Default)]
pub(crate) struct PodUse {
    pub view: Arc<PodView>,
    pub at: Timestamp,
    pub stats: Stats,
    pub details: Details,
    pub containers: Vec<ContainerUse>,
    /// Empty on the machine's own network.
    pub network: Interfaces,
}

#[derive(Debug, Default)]
pub(crate) struct ContainerUse {
    pub name: String,
    pub id: String,
    pub started: Option<Timestamp>,
    pub pid: Option<i32>,
    pub at: Timestamp,
    pub stats: Stats,
    pub details: Details,
    pub files: OpenFiles,
    /// `None` until it has been measured.
    pub written: Option<Written>,
}

/// Which statistics are collected.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatsScope {
    /// Only `stats`, which is requested every few seconds.
    Counters,
    /// All fields, and only of the pods that have a cgroup. Waits for walks of writable layers until this time.
    Everything(tokio::time::Instant),
}

pub(crate) async fn pods(state: &State, look: StatsScope) -> Vec<PodUse> {
    let mut list = Vec::new();
    for view in state.pods.list() {
        let mut containers = Vec::new();
        for (name, container) in &view.containers {
            if let Some(id) = container.id.as_ref().filter(|_| container.running) {
                containers.extend(container_use(state, name, id).await);
            }
        }
        list.push(PodUse {
            at: Timestamp::now(),
            stats: state.runtime.pod_stats(&view.uid).await.unwrap_or_default(),
            view,
            containers,
            ..PodUse::default()
        });
    }
    state.rates.note(&list);
    let StatsScope::Everything(deadline) = look else {
        return list;
    };
    state.walks.prune();
    list.retain(|pod| !pod.stats.cgroup.is_empty());
    for pod in &mut list {
        for container in &mut pod.containers {
            container.written = disks::writable_layer(state, &container.id, deadline).await;
        }
    }
    blocking(move || {
        let hierarchy = Hierarchy::detect();
        for pod in &mut list {
            read_details(&hierarchy, pod);
        }
        list
    })
    .await
}

/// Blocks.
fn read_details(hierarchy: &Hierarchy, pod: &mut PodUse) {
    pod.details = details::read(hierarchy, &pod.stats.cgroup);
    for container in &mut pod.containers {
        container.details = details::read(hierarchy, &container.stats.cgroup);
        container.files = open_files::of(&container.details.processes);
    }
    let process = pod.containers.iter().find_map(|container| container.pid);
    if let Some(pid) = process.filter(|_| pod.view.netns.is_some()) {
        pod.network = network_use::of_process(pid);
    }
}

/// None for a container that has ended since: its cgroup, and so every counter, is gone.
async fn container_use(state: &State, name: &str, id: &str) -> Option<ContainerUse> {
    let started = match state.runtime.state(id).await {
        Ok(ContainerState::Running(started)) => Some(started),
        _ => None,
    };
    let at = Timestamp::now();
    let stats = state.runtime.stats(id).await.ok()?;
    if stats.cpu_nanos == 0 && stats.memory_usage == 0 {
        return None;
    }
    Some(ContainerUse {
        name: name.to_owned(),
        id: id.to_owned(),
        started: started.map(|started| started.started_at),
        pid: started.map(|started| started.pid),
        at,
        stats,
        ..ContainerUse::default()
    })
}

/// The machine itself.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MachineUse {
    pub at: Timestamp,
    pub cpu_nanos: u64,
    pub memory_total: u64,
    pub memory_free: u64,
    pub memory_available: u64,
}

impl MachineUse {
    /// What cannot be had back at once.
    pub fn working_set(&self) -> u64 {
        self.memory_total.saturating_sub(self.memory_available)
    }
}

pub(crate) fn machine(state: &State) -> MachineUse {
    let memory = |name| {
        crate::machine::meminfo(name)
            .and_then(|bytes| u64::try_from(bytes).ok())
            .unwrap_or(0)
    };
    let at = Timestamp::now();
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let machine = MachineUse {
        at,
        cpu_nanos: busy_ticks(&stat) * 10_000_000,
        memory_total: memory("MemTotal:"),
        memory_free: memory("MemFree:"),
        memory_available: memory("MemAvailable:"),
    };
    state.rates.rate("", machine.cpu_nanos, Instant::now());
    machine
}

/// When the machine started.
pub(crate) fn booted() -> Option<Timestamp> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let line = stat.lines().find_map(|line| line.strip_prefix("btime "))?;
    Timestamp::from_second(line.trim().parse().ok()?).ok()
}

/// User, nice, system and interrupts; a tick is 10 ms. Not idle, waiting for disks, or what other machines took of the processor;
/// guests are in user already.
fn busy_ticks(stat: &str) -> u64 {
    let Some(line) = stat.lines().find_map(|line| line.strip_prefix("cpu ")) else {
        return 0;
    };
    let fields = line.split_whitespace().enumerate();
    fields
        .filter(|(index, _)| [0, 1, 2, 5, 6].contains(index))
        .filter_map(|(_, field)| field.parse::<u64>().ok())
        .sum()
}

/// Rates of processor time, made from counters seen before. Every look at the counters feeds them.
#[derive(Default)]
pub(crate) struct Rates(Mutex<BTreeMap<String, Sample>>);

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    cpu_nanos: u64,
    rate: Option<u64>,
}

impl Rates {
    fn note(&self, pods: &[PodUse]) {
        let now = Instant::now();
        let containers = pods.iter().flat_map(|pod| &pod.containers);
        let counters = containers.map(|one| (one.id.as_str(), one.stats.cpu_nanos));
        let of_pods = pods
            .iter()
            .map(|pod| (pod.view.uid.as_str(), pod.stats.cpu_nanos));
        let counters: Vec<_> = counters.chain(of_pods).collect();
        for (id, cpu_nanos) in &counters {
            self.rate(id, *cpu_nanos, now);
        }
        let known: BTreeSet<&str> = counters.iter().map(|(id, _)| *id).collect();
        self.retain(&known);
    }

    /// Forgets the other pods and containers.
    pub(crate) fn retain(&self, known: &BTreeSet<&str>) {
        let mut samples = self.0.lock();
        samples.retain(|id, _| id.is_empty() || id.starts_with('/') || known.contains(id.as_str()));
    }

    /// Nanocores used of late; None before there were two samples. The machine's own id is empty; a cgroup's is its path.
    pub(crate) fn of(&self, id: &str) -> Option<u64> {
        self.0.lock().get(id)?.rate
    }

    pub(crate) fn rate(&self, id: &str, cpu_nanos: u64, now: Instant) {
        let mut samples = self.0.lock();
        let last = samples.get(id).copied();
        // A counter that fell began anew.
        let last = last.filter(|last| last.cpu_nanos <= cpu_nanos);
        let rate = match last {
            None => None,
            Some(last) if now.duration_since(last.at) < WINDOW => return,
            Some(last) => {
                let elapsed = now.duration_since(last.at).as_nanos();
                let used = u128::from(cpu_nanos - last.cpu_nanos);
                u64::try_from(used * 1_000_000_000 / elapsed).ok()
            }
        };
        let sample = Sample {
            at: now,
            cpu_nanos,
            rate,
        };
        samples.insert(id.to_owned(), sample);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates() {
        let rates = Rates::default();
        let start = Instant::now();
        for (seconds, cpu, rate) in [
            (0, 1, None),
            (1, 2, None),
            (10, 3, Some(200_000_000)),
            // Too soon after the last: noise.
            (11, 9, Some(200_000_000)),
            (20, 3, Some(0)),
            // Began anew.
            (30, 1, None),
            (40, 2, Some(100_000_000)),
        ] {
            let at = start + Duration::from_secs(seconds);
            rates.rate("a", cpu * 1_000_000_000, at);
            assert_eq!(rates.of("a"), rate, "after {seconds} s");
        }
        rates.note(&[]);
        assert_eq!(rates.of("a"), None);
    }

    #[test]
    fn a_processor_that_others_had_was_not_busy() {
        assert_eq!(busy_ticks("cpu  1 2 3 100 50 4 5 600 7 8\ncpu0 1\n"), 15);
    }
}
