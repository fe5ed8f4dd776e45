//! Reads the resource usage of the whole machine, and of the cgroups above the pods.

use std::collections::BTreeMap;
use std::fs;

use caravel_host::spawn_blocking;
use caravel_runtime::cgroup::details::{self, Details, DeviceIo, Pressure};
use caravel_runtime::cgroup::{Hierarchy, qos_group, stats};
use caravel_runtime::{Qos, Stats};
use jiff::Timestamp;

use super::disks::FileSystem;
use super::network_use::{self, Interfaces};
use super::usage::{MachineStats, machine};
use crate::state::State;

/// The unit of the CPU times in `/proc/stat`.
const TICK_NANOS: u64 = 10_000_000;
/// The size of a sector in `/proc/diskstats`.
const SECTOR_BYTES: u64 = 512;
// The positions of a disk's counters in `/proc/diskstats`.
const READS: usize = 0;
const SECTORS_READ: usize = 2;
const WRITES: usize = 4;
const SECTORS_WRITTEN: usize = 6;

#[derive(Debug, Default)]
pub(crate) struct CgroupStats {
    pub stats: Stats,
    pub details: Details,
}

#[derive(Debug, Default)]
pub(crate) struct NodeStats {
    pub at: Timestamp,
    /// The machine, as the cgroup `/`.
    pub root: CgroupStats,
    /// The cgroup of the node daemon and its container shims. `None` if that is the root cgroup.
    pub daemon: Option<CgroupStats>,
    /// The cgroup of all pods, followed by those of the QoS classes Burstable and BestEffort.
    pub pod_parents: [CgroupStats; 3],
    pub network: Interfaces,
    pub node_fs: Option<FileSystem>,
    pub image_fs: Option<FileSystem>,
    /// Each disk's name and its counters from `/proc/diskstats`, by `MAJOR:MINOR`.
    pub disks: BTreeMap<String, (String, Vec<u64>)>,
}

pub(crate) async fn read(state: &State) -> NodeStats {
    let machine = machine(state);
    let paths = &state.paths;
    let (kubelet_dir, data_dir, cgroup_parent) = (
        paths.kubelet.clone(),
        paths.data.clone(),
        paths.cgroup_parent.clone(),
    );
    let node = spawn_blocking(move || {
        let hierarchy = Hierarchy::detect();
        let group = |path: &str| CgroupStats {
            stats: stats::read(&hierarchy, path),
            details: details::read(&hierarchy, path),
        };
        let disks = disks(&read_or_empty("/proc/diskstats"));
        NodeStats {
            at: machine.at,
            root: root(&machine, &disks),
            daemon: own_cgroup(&read_or_empty("/proc/self/cgroup")).map(group),
            // Guaranteed pods have no cgroup for their class, so `Qos::Guaranteed` gives the
            // cgroup of all pods.
            pod_parents: [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort]
                .map(|class| group(&qos_group(&cgroup_parent, class))),
            network: network_use::of_process("self"),
            node_fs: FileSystem::of(&kubelet_dir),
            image_fs: FileSystem::of(&data_dir),
            disks,
        }
    })
    .await;
    // Record each CPU counter as a sample, from which the cgroup's CPU rate is computed.
    for group in node.daemon.iter().chain(&node.pod_parents) {
        state.cpu_rates.add_sample(
            &group.stats.cgroup,
            group.stats.cpu_nanos,
            std::time::Instant::now(),
        );
    }
    node
}

pub(crate) fn read_or_empty(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// The number after the word `key` at the start of a line.
fn value(text: &str, key: &str) -> u64 {
    let found = text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next()? != key {
            return None;
        }
        words.next()?.parse().ok()
    });
    found.unwrap_or(0)
}

/// The number of threads on the machine, and the kernel's limit on that number.
fn threads() -> (u64, Option<u64>) {
    let limits = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"];
    let limit = limits
        .into_iter()
        .flat_map(|path| read_or_empty(path).trim().parse().ok())
        .min();
    let load = read_or_empty("/proc/loadavg");
    // The line looks like `0.20 0.18 0.12 1/80 11206`, where 80 is the number of threads.
    let count = load
        .split(['/', ' '])
        .nth(4)
        .and_then(|count| count.parse().ok());
    (count.unwrap_or(0), limit)
}

/// Builds the root cgroup's statistics from `/proc`, since in cgroup v2 the root has no memory
/// counters.
fn root(machine: &MachineStats, disks: &BTreeMap<String, (String, Vec<u64>)>) -> CgroupStats {
    let (memory, events, times) = (
        read_or_empty("/proc/meminfo"),
        read_or_empty("/proc/vmstat"),
        read_or_empty("/proc/stat"),
    );
    let bytes = |key| value(&memory, key) * 1024;
    // The first line is `cpu <user> <nice> ...`. Both of these count as user time.
    let ticks: Vec<u64> = times
        .split_whitespace()
        .skip(1)
        .take(2)
        .flat_map(str::parse)
        .collect();
    let user_nanos = ticks.iter().sum::<u64>() * TICK_NANOS;
    let pressure = |name: &str| Pressure::parse(&read_or_empty(&format!("/proc/pressure/{name}")));
    let io = |counters: &[u64]| DeviceIo {
        reads: counters[READS],
        read_bytes: counters[SECTORS_READ] * SECTOR_BYTES,
        writes: counters[WRITES],
        written_bytes: counters[SECTORS_WRITTEN] * SECTOR_BYTES,
    };
    let (pids, pids_limit) = threads();
    CgroupStats {
        stats: Stats {
            cgroup: "/".into(),
            cpu_nanos: machine.cpu_nanos,
            memory_usage: machine.memory_total.saturating_sub(bytes("MemFree:")),
            memory_working_set: machine.working_set(),
            memory_rss: bytes("AnonPages:"),
            memory_cache: bytes("Cached:") + bytes("Buffers:"),
            memory_swap: bytes("SwapTotal:").saturating_sub(bytes("SwapFree:")),
            memory_limit: Some(machine.memory_total),
            page_faults: value(&events, "pgfault"),
            major_page_faults: value(&events, "pgmajfault"),
            pids,
            ..Stats::default()
        },
        details: Details {
            user_nanos,
            system_nanos: machine.cpu_nanos.saturating_sub(user_nanos),
            memory_kernel: bytes("Slab:") + bytes("KernelStack:") + bytes("PageTables:"),
            mapped_file: bytes("Mapped:"),
            active_file: bytes("Active(file):"),
            inactive_file: bytes("Inactive(file):"),
            swap_limit: Some(bytes("SwapTotal:")),
            oom_kills: value(&events, "oom_kill"),
            pids_limit,
            io: disks
                .iter()
                .map(|(number, (_, counters))| (number.clone(), io(counters)))
                .collect(),
            cpu_pressure: pressure("cpu"),
            memory_pressure: pressure("memory"),
            io_pressure: pressure("io"),
            ..Details::default()
        },
    }
}

/// Parses `/proc/diskstats`. It keeps the devices that have done I/O and have at least 11 counters.
/// A line has the major and minor number, the name and the counters: `8 0 sda 120 3 ...`.
fn disks(diskstats: &str) -> BTreeMap<String, (String, Vec<u64>)> {
    let disk = |line: &str| {
        let mut words = line.split_whitespace();
        let number = format!("{}:{}", words.next()?, words.next()?);
        let name = format!("/dev/{}", words.next()?);
        let counters: Vec<u64> = words.flat_map(str::parse).collect();
        let has_done_io = counters.len() >= 11 && counters[READS] + counters[WRITES] > 0;
        has_done_io.then_some((number, (name, counters)))
    };
    diskstats.lines().filter_map(disk).collect()
}

/// Finds the daemon's cgroup: the memory controller's path in cgroup v1, or else the v2 path.
/// Returns `None` for the root.
///
/// A line is `ID:CONTROLLERS:PATH`, such as `4:memory:/daemon`. The v2 line has no controllers.
fn own_cgroup(cgroups: &str) -> Option<&str> {
    let path_of = |controller: &str| {
        cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers
                .split(',')
                .any(|name| name == controller)
                .then_some(path)
        })
    };
    path_of("memory")
        .or_else(|| path_of(""))
        .filter(|path| *path != "/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemons_cgroup_is_found_in_both_versions() {
        for (cgroups, expected) in [
            (
                "0::/system.slice/caravel.service\n",
                Some("/system.slice/caravel.service"),
            ),
            ("5:cpu:/\n4:memory:/daemon\n0::/other\n", Some("/daemon")),
            ("0::/\n", None),
        ] {
            assert_eq!(own_cgroup(cgroups), expected);
        }
    }
}
