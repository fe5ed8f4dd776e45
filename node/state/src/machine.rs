//! The machine's capacity, free resources, identity and name resolution.
//!
//! CPUs, memory and disks can be resized while the daemon runs, so they are read again for each
//! report. As in the kubelet, a value that cannot be read is reported as empty.

pub mod huge_pages;

use std::path::Path;
use std::{fs, io};

use caravel_runtime::Qos;
use caravel_runtime::cgroup::{self, Hierarchy};
use caravel_volumes::space::{self, Space};

const NANOS_PER_TICK: u64 = 10_000_000;

/// Everything that the node's decisions read from /proc, /sys, /etc and `statvfs`. Each call may block.
pub trait MachineInfo: Send + Sync {
    /// Capacity and identity. `storage` is a path on the file system that holds pods.
    fn read(&self, storage: &Path) -> Machine;

    /// The available and the total bytes of memory.
    fn memory(&self) -> Option<(i64, i64)>;

    /// The working set of the cgroup of all pods, in bytes.
    fn pods_working_set(&self, cgroup_parent: &str) -> u64;

    /// The available and the total number of process IDs.
    fn pids(&self) -> Option<(i64, i64)>;

    /// The CPU time that the whole machine has used since it booted.
    fn cpu_nanos(&self) -> u64;

    /// The CPU time that a cgroup has used, or zero if it does not exist. `cgroup` is a path from the runtime's statistics.
    fn cgroup_cpu_nanos(&self, cgroup: &str) -> u64;

    /// The capacity and free space of the file system that contains a directory.
    fn space(&self, directory: &Path) -> io::Result<Space>;

    /// A text file of the system, such as /etc/hosts, resolv.conf or /proc/sys/kernel/hostname.
    fn system_file(&self, path: &Path) -> Option<String>;

    /// The size and the free bytes and inodes from [`Self::space`], or `None` if they cannot be
    /// read.
    fn disk(&self, directory: &Path) -> Option<Disk> {
        let space = self.space(directory).ok()?;
        let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        Some(Disk {
            total: signed(space.bytes.total),
            free: signed(space.bytes.available),
            inodes: space.inodes.total,
            inodes_free: space.inodes.available,
        })
    }
}

/// The machine that this process runs on.
#[derive(Clone, Copy, Debug)]
pub struct LocalMachine;

impl MachineInfo for LocalMachine {
    fn read(&self, storage: &Path) -> Machine {
        Machine::read(storage)
    }

    fn memory(&self) -> Option<(i64, i64)> {
        meminfo("MemAvailable:").zip(meminfo("MemTotal:"))
    }

    fn pods_working_set(&self, cgroup_parent: &str) -> u64 {
        // The cgroup of the Guaranteed class is `kubepods`, which contains the other classes too.
        let all_pods = cgroup::qos_group(cgroup_parent, Qos::Guaranteed);
        cgroup::stats::read(&Hierarchy::detect(), &all_pods).memory_working_set
    }

    fn pids(&self) -> Option<(i64, i64)> {
        let capacity = pid_capacity()?;
        // The fourth field is `RUNNING/TASKS`.
        let load = fs::read_to_string("/proc/loadavg").ok()?;
        let (_, tasks) = load.split_whitespace().nth(3)?.split_once('/')?;
        Some((capacity - tasks.parse::<i64>().ok()?, capacity))
    }

    fn cpu_nanos(&self) -> u64 {
        busy_ticks(&fs::read_to_string("/proc/stat").unwrap_or_default()) * NANOS_PER_TICK
    }

    fn cgroup_cpu_nanos(&self, cgroup: &str) -> u64 {
        cgroup::stats::cpu_nanos(&Hierarchy::detect(), cgroup)
    }

    fn space(&self, directory: &Path) -> io::Result<Space> {
        space::of(directory)
    }

    fn system_file(&self, path: &Path) -> Option<String> {
        Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned())
    }
}

#[derive(Clone, Debug, Default)]
pub struct Machine {
    pub cpu_milli: i64,
    /// The total memory in bytes.
    pub memory: i64,
    pub swap: i64,
    pub huge_pages: huge_pages::Reserved,
    pub machine_id: String,
    pub system_uuid: String,
    pub boot_id: String,
    pub kernel: String,
    pub os_image: String,
    pub in_user_namespace: bool,
    /// The size in bytes of the file system that holds pods.
    pub storage: i64,
    /// The most processes and threads that the kernel allows.
    pub pids: i64,
}

impl Machine {
    /// A value that changes when the machine is resized. Storage is rounded to GiB, because some
    /// file systems constantly report slightly different sizes.
    pub fn size(&self) -> (i64, i64, i64, huge_pages::Reserved) {
        (
            self.cpu_milli,
            self.memory,
            self.storage >> 30,
            self.huge_pages.clone(),
        )
    }

    fn read(storage: &Path) -> Self {
        let text = |path: &str| {
            fs::read_to_string(path)
                .unwrap_or_default()
                .trim()
                .to_owned()
        };
        let uname = nix::sys::utsname::uname().ok();
        let to_text = |value: Option<&std::ffi::OsStr>| {
            value.unwrap_or_default().to_string_lossy().into_owned()
        };
        let cpus = count_cpus(&text("/sys/devices/system/cpu/online"))
            .or_else(available_cpus)
            .unwrap_or(1);
        Self {
            cpu_milli: cpus * 1000,
            swap: meminfo("SwapTotal:").unwrap_or_default(),
            memory: meminfo("MemTotal:").unwrap_or_default(),
            huge_pages: huge_pages::read(),
            // Outside a user namespace, the map is `0 0 4294967295`.
            in_user_namespace: !text("/proc/self/uid_map")
                .split_whitespace()
                .all(|id| matches!(id, "0" | "4294967295")),
            machine_id: text("/etc/machine-id"),
            system_uuid: text("/sys/class/dmi/id/product_uuid"),
            boot_id: text("/proc/sys/kernel/random/boot_id"),
            kernel: to_text(uname.as_ref().map(|uname| uname.release())),
            os_image: text("/etc/os-release")
                .lines()
                .find_map(|line| line.strip_prefix("PRETTY_NAME="))
                .map(|name| name.trim_matches('"').to_owned())
                .unwrap_or_else(|| "Linux".into()),
            storage: LocalMachine.disk(storage).map_or(0, |disk| disk.total),
            pids: pid_capacity().unwrap_or_default(),
        }
    }
}

fn available_cpus() -> Option<i64> {
    let count = std::thread::available_parallelism().ok()?;
    i64::try_from(count.get()).ok()
}

/// Counts the CPUs in a list such as `0-3,8`. The daemon's own affinity is ignored, because containers do not inherit it.
fn count_cpus(list: &str) -> Option<i64> {
    let count = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(last.parse::<i64>().ok()? - first.parse::<i64>().ok()? + 1)
    };
    list.split(',').map(count).sum()
}

/// Sums the user, nice, system and interrupt time from /proc/stat, in ticks of 10 ms. It omits
/// idle, iowait and steal time; guest time is part of user time.
fn busy_ticks(stat: &str) -> u64 {
    let Some(line) = stat.lines().find_map(|line| line.strip_prefix("cpu ")) else {
        return 0;
    };
    let fields = line.split_whitespace().enumerate();
    // The columns are user, nice, system, idle, iowait, irq and softirq.
    fields
        .filter(|(index, _)| [0, 1, 2, 5, 6].contains(index))
        .filter_map(|(_, field)| field.parse::<u64>().ok())
        .sum()
}

/// The most processes and threads that the kernel allows.
pub fn pid_capacity() -> Option<i64> {
    ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"]
        .into_iter()
        .filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok())
        .min()
}

/// The value of one line of /proc/meminfo, in bytes.
pub fn meminfo(name: &str) -> Option<i64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace()
        .next()?
        .parse::<i64>()
        .ok()
        .map(|kib| kib * 1024)
}

/// One file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// The total size in bytes. `free` is in bytes too.
    pub total: i64,
    pub free: i64,
    /// The total number of inodes. It is zero if the file system allocates inodes dynamically.
    pub inodes: u64,
    pub inodes_free: u64,
}

#[cfg(test)]
mod tests {
    #[test]
    fn steal_time_is_not_busy_time() {
        assert_eq!(
            super::busy_ticks("cpu  1 2 3 100 50 4 5 600 7 8\ncpu0 1\n"),
            15
        );
    }

    #[test]
    fn cpus_are_counted_from_ranges() {
        for (list, count) in [("0", Some(1)), ("0-3,8,10-11", Some(7)), ("", None)] {
            assert_eq!(super::count_cpus(list), count, "{list}");
        }
    }
}
