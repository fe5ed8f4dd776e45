//! Reads a cgroup's counters. Missing files count as zero, because the controllers differ between machines.
//!
//! The working set is computed as in the kubelet: usage minus inactive file pages.

use std::path::Path;

use super::Hierarchy;
use crate::state::{DiskUsage, Stats};

/// Values from here up mean "no limit". Cgroup v1 reports no limit as the largest page-aligned
/// value.
pub(super) const UNLIMITED: u64 = 1 << 62;

/// The names of two files, and of five keys in `memory.stat`, which differ between cgroup versions.
struct MemoryNames {
    usage_file: &'static str,
    limit_file: &'static str,
    inactive: &'static str,
    rss: &'static str,
    cache: &'static str,
    faults: &'static str,
    major_faults: &'static str,
}

const V1_NAMES: MemoryNames = MemoryNames {
    usage_file: "memory.usage_in_bytes",
    limit_file: "memory.limit_in_bytes",
    inactive: "total_inactive_file",
    rss: "total_rss",
    cache: "total_cache",
    faults: "total_pgfault",
    major_faults: "total_pgmajfault",
};

const V2_NAMES: MemoryNames = MemoryNames {
    usage_file: "memory.current",
    limit_file: "memory.max",
    inactive: "inactive_file",
    rss: "anon",
    cache: "file",
    faults: "pgfault",
    major_faults: "pgmajfault",
};

pub fn read(hierarchy: &Hierarchy, group: &str) -> Stats {
    let file = |controller: &str, name: &str| -> String {
        hierarchy
            .directory(controller, group)
            .and_then(|directory| std::fs::read_to_string(directory.join(name)).ok())
            .unwrap_or_default()
    };
    let number = |controller, name| file(controller, name).trim().parse::<u64>().unwrap_or(0);
    let stat = file("memory", "memory.stat");
    let v2 = matches!(hierarchy, Hierarchy::V2 { .. });
    let names = if v2 { V2_NAMES } else { V1_NAMES };
    let cpu = file("cpu", "cpu.stat");
    let memory_usage = number("memory", names.usage_file);
    Stats {
        cgroup: group.to_owned(),
        memory_swap: if v2 {
            number("memory", "memory.swap.current")
        } else {
            stat_value(&stat, "total_swap")
        },
        cpu_nanos: if v2 {
            stat_value(&cpu, "usage_usec") * 1000
        } else {
            number("cpuacct", "cpuacct.usage")
        },
        memory_usage,
        memory_working_set: memory_usage.saturating_sub(stat_value(&stat, names.inactive)),
        memory_rss: stat_value(&stat, names.rss),
        memory_cache: stat_value(&stat, names.cache),
        cpu_periods: stat_value(&cpu, "nr_periods"),
        throttled_periods: stat_value(&cpu, "nr_throttled"),
        throttled_nanos: if v2 {
            stat_value(&cpu, "throttled_usec") * 1000
        } else {
            stat_value(&cpu, "throttled_time")
        },
        memory_limit: Some(number("memory", names.limit_file))
            .filter(|limit| *limit > 0 && *limit < UNLIMITED),
        page_faults: stat_value(&stat, names.faults),
        major_page_faults: stat_value(&stat, names.major_faults),
        pids: number("pids", "pids.current"),
        refused_forks: 0,
    }
}

/// As [`read`], for the cgroup of a pod.
pub fn read_pod(hierarchy: &Hierarchy, group: &str) -> Stats {
    let refusals = |directory: &Path| {
        let events = std::fs::read_to_string(directory.join("pids.events"));
        stat_value(&events.unwrap_or_default(), "max")
    };
    // Depending on the kernel, a refusal counts where the limit is or in the container that forked.
    let refused_forks = hierarchy.directory("pids", group).map_or(0, |pod| {
        let entries = std::fs::read_dir(&pod).into_iter().flatten().flatten();
        let containers = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let of_containers: u64 = containers.map(|entry| refusals(&entry.path())).sum();
        // An exited container's counter is gone, but the pod's peak still shows the limit.
        let read = |name: &str| std::fs::read_to_string(pod.join(name)).ok();
        let has_peaked = read("pids.peak").is_some_and(|peak| Some(peak) == read("pids.max"));
        refusals(&pod).max(of_containers).max(u64::from(has_peaked))
    });
    Stats {
        refused_forks,
        ..read(hierarchy, group)
    }
}

/// Returns the number on the line `KEY NUMBER` of a cgroup file, or 0 if there is no such line.
pub(super) fn stat_value(text: &str, key: &str) -> u64 {
    text.lines()
        .find_map(|line| {
            line.strip_prefix(key)?
                .strip_prefix(' ')?
                .trim()
                .parse()
                .ok()
        })
        .unwrap_or(0)
}

/// Reads only [`Stats::cpu_nanos`], which needs a single file.
pub fn cpu_nanos(hierarchy: &Hierarchy, group: &str) -> u64 {
    let file = |controller, name| {
        let directory = hierarchy.directory(controller, group);
        let text =
            directory.and_then(|directory| std::fs::read_to_string(directory.join(name)).ok());
        text.unwrap_or_default()
    };
    if matches!(hierarchy, Hierarchy::V2 { .. }) {
        stat_value(&file("cpu", "cpu.stat"), "usage_usec") * 1000
    } else {
        file("cpuacct", "cpuacct.usage").trim().parse().unwrap_or(0)
    }
}

/// The number of the group's processes that the OOM killer has killed.
pub fn oom_kills(hierarchy: &Hierarchy, group: &str) -> u64 {
    let Some(directory) = hierarchy.directory("memory", group) else {
        return 0;
    };
    let file = match hierarchy {
        Hierarchy::V1 { .. } => "memory.oom_control",
        Hierarchy::V2 { .. } => "memory.events",
    };
    stat_value(
        &std::fs::read_to_string(directory.join(file)).unwrap_or_default(),
        "oom_kill",
    )
}

/// The bytes and inodes below a directory, counted like `du -x`: hard links count once, and other file systems are skipped.
pub fn disk(directory: &Path) -> DiskUsage {
    let caravel_tree::Usage { bytes, inodes } = caravel_tree::usage(directory);
    DiskUsage { bytes, inodes }
}

#[cfg(test)]
mod tests {
    #[test]
    fn hard_links_count_once() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a"), "a").unwrap();
        std::fs::hard_link(dir.path().join("a"), dir.path().join("b")).unwrap();
        assert_eq!(super::disk(dir.path()).inodes, 1);
    }

    #[test]
    fn keys_are_whole_words() {
        let text = "oom_kill_disable 1\nunder_oom 0\noom_kill 3\n";
        assert_eq!(super::stat_value(text, "oom_kill"), 3);
        assert_eq!(super::stat_value(text, "nothing"), 0);
    }
}
