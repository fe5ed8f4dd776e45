//! Reads the counters and limits of a cgroup that only `/metrics/cadvisor` and `/stats/summary`
//! show. Absent files count as zero.

use std::collections::BTreeMap;

use super::Hierarchy;
use super::stats::{UNLIMITED, oom_kills, stat_value};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Details {
    pub user_nanos: u64,
    pub system_nanos: u64,
    /// The CPU shares on the scale of cgroup v1, from 2 to 262144.
    pub cpu_shares: u64,
    /// The CPU time that the cgroup may use in each `cpu_period`. Both are in microseconds.
    pub cpu_quota: Option<u64>,
    pub cpu_period: u64,
    pub memory_peak: u64,
    pub memory_kernel: u64,
    pub mapped_file: u64,
    pub active_file: u64,
    pub inactive_file: u64,
    /// How often the memory limit was reached.
    pub limit_hits: u64,
    pub memory_reservation: Option<u64>,
    /// The limit on memory and swap together.
    pub memory_swap_limit: Option<u64>,
    /// The limit on swap alone, which only cgroup v2 has.
    pub swap_limit: Option<u64>,
    pub oom_kills: u64,
    pub pids_limit: Option<u64>,
    /// The PIDs in this cgroup itself, without those in its children.
    pub processes: Vec<i32>,
    /// I/O counters by the block device's `MAJOR:MINOR`.
    pub io: BTreeMap<String, DeviceIo>,
    pub cpu_pressure: Option<Pressure>,
    pub memory_pressure: Option<Pressure>,
    pub io_pressure: Option<Pressure>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeviceIo {
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
}

/// Pressure stall information: the time in which some, or all, tasks waited for a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Pressure {
    pub some: Stall,
    pub full: Stall,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Stall {
    pub total_micros: u64,
    /// The stalled time as a percentage of the last 10, 60 and 300 seconds.
    pub averages: [f64; 3],
}

impl Pressure {
    /// Parses a `*.pressure` file. Returns `None` for the empty text of a kernel without PSI.
    pub fn parse(text: &str) -> Option<Self> {
        let stall = |kind: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(kind))?;
            let average = |key| value_of(line, key).unwrap_or(0.0);
            Some(Stall {
                total_micros: value_of(line, "total=")?,
                averages: ["avg10=", "avg60=", "avg300="].map(average),
            })
        };
        Some(Self {
            some: stall("some")?,
            full: stall("full").unwrap_or_default(),
        })
    }
}

/// Reads the details of the cgroup `group`. This does blocking I/O.
pub fn read(hierarchy: &Hierarchy, group: &str) -> Details {
    let file = |controller: &str, name: &str| {
        let directory = hierarchy.directory(controller, group);
        let text =
            directory.and_then(|directory| std::fs::read_to_string(directory.join(name)).ok());
        text.unwrap_or_default()
    };
    let processes = file("memory", "cgroup.procs");
    Details {
        oom_kills: oom_kills(hierarchy, group),
        pids_limit: finite_number(&file("pids", "pids.max")),
        processes: processes.lines().flat_map(str::parse).collect(),
        ..match hierarchy {
            Hierarchy::V1 { .. } => version_1(&file),
            // On cgroup v2, all controllers share one directory.
            Hierarchy::V2 { .. } => version_2(&|name| file("", name)),
        }
    }
}

fn version_1(file: &dyn Fn(&str, &str) -> String) -> Details {
    const TICK_NANOS: u64 = 10_000_000;
    let number = |controller, name| finite_number(&file(controller, name));
    let (cpu, memory) = (
        file("cpuacct", "cpuacct.stat"),
        file("memory", "memory.stat"),
    );
    let mut io = BTreeMap::<String, DeviceIo>::new();
    for (name, is_bytes) in [
        ("blkio.throttle.io_serviced_recursive", false),
        ("blkio.throttle.io_service_bytes_recursive", true),
    ] {
        for line in file("blkio", name).lines() {
            let [device, operation, value] = Vec::from_iter(line.split(' '))[..] else {
                continue;
            };
            let device = io.entry(device.to_owned()).or_default();
            let counter = match (operation, is_bytes) {
                ("Read", false) => &mut device.reads,
                ("Read", true) => &mut device.read_bytes,
                ("Write", false) => &mut device.writes,
                ("Write", true) => &mut device.written_bytes,
                _ => continue,
            };
            *counter = value.parse().unwrap_or(0);
        }
    }
    Details {
        user_nanos: stat_value(&cpu, "user") * TICK_NANOS,
        system_nanos: stat_value(&cpu, "system") * TICK_NANOS,
        cpu_shares: number("cpu", "cpu.shares").unwrap_or(0),
        cpu_quota: number("cpu", "cpu.cfs_quota_us"),
        cpu_period: number("cpu", "cpu.cfs_period_us").unwrap_or(0),
        memory_peak: number("memory", "memory.max_usage_in_bytes").unwrap_or(0),
        memory_kernel: number("memory", "memory.kmem.usage_in_bytes").unwrap_or(0),
        mapped_file: stat_value(&memory, "total_mapped_file"),
        active_file: stat_value(&memory, "total_active_file"),
        inactive_file: stat_value(&memory, "total_inactive_file"),
        limit_hits: number("memory", "memory.failcnt").unwrap_or(0),
        memory_reservation: number("memory", "memory.soft_limit_in_bytes"),
        memory_swap_limit: number("memory", "memory.memsw.limit_in_bytes"),
        io,
        ..Details::default()
    }
}

fn version_2(file: &dyn Fn(&str) -> String) -> Details {
    let (cpu, memory) = (file("cpu.stat"), file("memory.stat"));
    let bandwidth = file("cpu.max");
    let (quota, period) = bandwidth.split_once(' ').unwrap_or_default();
    let device = |line: &str| {
        let counter = |key| value_of(line, key).unwrap_or(0);
        let io = DeviceIo {
            reads: counter("rios="),
            read_bytes: counter("rbytes="),
            writes: counter("wios="),
            written_bytes: counter("wbytes="),
        };
        Some((line.split_once(' ')?.0.to_owned(), io))
    };
    let swap_limit = finite_number(&file("memory.swap.max"));
    let both_limits = finite_number(&file("memory.max")).zip(swap_limit);
    Details {
        user_nanos: stat_value(&cpu, "user_usec") * 1000,
        system_nanos: stat_value(&cpu, "system_usec") * 1000,
        // Map the weight's range, 1 to 10000, linearly to the range of shares.
        cpu_shares: finite_number(&file("cpu.weight"))
            .map_or(0, |weight| 2 + weight.saturating_sub(1) * 262_142 / 9999),
        cpu_quota: finite_number(quota),
        cpu_period: finite_number(period).unwrap_or(0),
        memory_peak: finite_number(&file("memory.peak")).unwrap_or(0),
        memory_kernel: stat_value(&memory, "kernel"),
        mapped_file: stat_value(&memory, "file_mapped"),
        active_file: stat_value(&memory, "active_file"),
        inactive_file: stat_value(&memory, "inactive_file"),
        limit_hits: stat_value(&file("memory.events"), "max"),
        memory_reservation: finite_number(&file("memory.min")),
        memory_swap_limit: both_limits.map(|(memory, swap)| memory + swap),
        swap_limit,
        io: file("io.stat").lines().filter_map(device).collect(),
        cpu_pressure: Pressure::parse(&file("cpu.pressure")),
        memory_pressure: Pressure::parse(&file("memory.pressure")),
        io_pressure: Pressure::parse(&file("io.pressure")),
        ..Details::default()
    }
}

/// Parses a limit or another number. Returns `None` for every spelling of "no limit".
fn finite_number(text: &str) -> Option<u64> {
    text.trim().parse().ok().filter(|value| *value < UNLIMITED)
}

/// The value after `key`, which ends with `=`.
fn value_of<T: std::str::FromStr>(line: &str, key: &str) -> Option<T> {
    line.split(' ')
        .find_map(|word| word.strip_prefix(key)?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_give_the_same_values() {
        let v1 = version_1(&|_, name| {
            match name {
                "cpuacct.stat" => "user 3\nsystem 1\n",
                "cpu.shares" => "2\n",
                "cpu.cfs_quota_us" => "50000\n",
                "cpu.cfs_period_us" => "100000\n",
                "memory.failcnt" => "7\n",
                "memory.soft_limit_in_bytes" => "9223372036854771712\n",
                "blkio.throttle.io_serviced_recursive" => {
                    "8:0 Read 1\n8:0 Write 2\n8:0 Total 3\nTotal 3\n"
                }
                "blkio.throttle.io_service_bytes_recursive" => "8:0 Read 512\n8:0 Write 1024\n",
                _ => "",
            }
            .into()
        });
        let v2 = version_2(&|name| {
            match name {
                "cpu.stat" => "usage_usec 40000\nuser_usec 30000\nsystem_usec 10000\n",
                "cpu.weight" => "1\n",
                "cpu.max" => "50000 100000\n",
                "memory.events" => "low 0\nmax 7\n",
                "memory.max" => "max\n",
                "io.stat" => "8:0 rbytes=512 wbytes=1024 rios=1 wios=2 dbytes=9 dios=9\n",
                _ => "",
            }
            .into()
        });
        assert_eq!(v1, v2);
        assert_eq!(
            (v1.cpu_quota, v1.io["8:0"].written_bytes),
            (Some(50_000), 1024)
        );
    }

    #[test]
    fn pressure_may_lack_its_second_line() {
        let found = Pressure::parse("some avg10=1.50 avg60=0.25 avg300=0.00 total=42\n").unwrap();
        assert_eq!(
            (found.some.total_micros, found.some.averages),
            (42, [1.5, 0.25, 0.0])
        );
        assert_eq!(found.full, Stall::default());
        assert_eq!(Pressure::parse(""), None);
    }
}
