//! Simulates memory pressure on a host of a lab (a test cluster on one machine), as if another
//! program had used up the host's memory. The simulation itself allocates no memory.
//!
//! The host's cgroup is capped just above its working set, so the kernel reclaims and kills within
//! that host only. A node reads `/proc/meminfo`, which ignores cgroups, so a copy of that file is
//! mounted over it in the host. The copy reports the memory that remains below the cap as free.

use crate::hosts::cgroups;
use crate::layout::Layout;
use crate::network::links::run_with_input;
use crate::record::Host;
use anyhow::Context as _;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The bytes that the host may still allocate. By default, a node evicts pods below 100 MiB.
const HEADROOM: u64 = 32 << 20;
const MEMINFO: &str = "/proc/meminfo";

/// The names of a memory controller's files and values, which differ between cgroup v1 and v2.
struct Version {
    limit: &'static str,
    unlimited: &'static str,
    usage: &'static str,
    inactive_file: &'static str,
    /// This file exists only if the kernel accounts for swap.
    swap_limit: &'static str,
    swap_limit_includes_memory: bool,
}

static VERSIONS: [Version; 2] = [
    // cgroup v1
    Version {
        limit: "memory.limit_in_bytes",
        unlimited: "-1",
        usage: "memory.usage_in_bytes",
        inactive_file: "total_inactive_file",
        swap_limit: "memory.memsw.limit_in_bytes",
        swap_limit_includes_memory: true,
    },
    // cgroup v2
    Version {
        limit: "memory.max",
        unlimited: "max",
        usage: "memory.current",
        inactive_file: "inactive_file",
        swap_limit: "memory.swap.max",
        swap_limit_includes_memory: false,
    },
];

/// A host's cgroup in the hierarchy that has the memory controller.
struct Controller {
    directory: PathBuf,
    version: &'static Version,
}

impl Controller {
    fn at(directory: PathBuf) -> Option<Self> {
        let version = VERSIONS
            .iter()
            .find(|version| directory.join(version.limit).exists())?;
        Some(Self { directory, version })
    }

    fn of(layout: &Layout, host: &Host) -> anyhow::Result<Self> {
        let cgroup = layout.host_cgroup(&host.name);
        cgroups::hierarchies()
            .into_iter()
            .find_map(|root| Self::at(root.join(cgroup.trim_start_matches('/'))))
            .with_context(|| format!("the cgroup of {} has no memory controller", host.name))
    }

    fn read(&self, name: &str) -> anyhow::Result<String> {
        let path = self.directory.join(name);
        fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    fn write(&self, name: &str, value: &str) -> anyhow::Result<()> {
        let path = self.directory.join(name);
        fs::write(&path, value).with_context(|| format!("write {value} to {}", path.display()))
    }

    fn limit_swap(&self, value: &str) -> anyhow::Result<()> {
        if self.directory.join(self.version.swap_limit).exists() {
            self.write(self.version.swap_limit, value)?;
        }
        Ok(())
    }

    /// The bytes in use, without the page cache that is reclaimed first.
    fn working_set(&self) -> anyhow::Result<u64> {
        let usage: u64 = self.read(self.version.usage)?.trim().parse()?;
        let inactive = self.read("memory.stat")?.lines().find_map(|line| {
            let value = line.strip_prefix(self.version.inactive_file)?;
            value.trim().parse::<u64>().ok()
        });
        Ok(usage.saturating_sub(inactive.unwrap_or_default()))
    }

    fn available(&self) -> anyhow::Result<u64> {
        let limit: u64 = self.read(self.version.limit)?.trim().parse()?;
        Ok(limit.saturating_sub(self.working_set()?))
    }

    /// Limits memory to the working set plus `HEADROOM`. Swap is denied too, because the host's
    /// pages would otherwise be moved to the real machine's swap.
    fn cap(&self) -> anyhow::Result<()> {
        let limit = (self.working_set()? + HEADROOM).to_string();
        self.write(self.version.limit, &limit)?;
        if self.version.swap_limit_includes_memory {
            self.limit_swap(&limit)
        } else {
            self.limit_swap("0")
        }
    }

    /// Removes the limits. The swap limit is lifted first, because on cgroup v1 the memory limit
    /// must not exceed the combined limit of memory and swap.
    fn uncap(&self) -> anyhow::Result<()> {
        self.limit_swap(self.version.unlimited)?;
        self.write(self.version.limit, self.version.unlimited)
    }
}

/// The path of the copy that is mounted over the host's `/proc/meminfo`.
fn fake_meminfo(layout: &Layout, host: &Host) -> PathBuf {
    layout.host(&host.name).join("meminfo")
}

/// Returns a command that runs `program` (`mount` or `umount`) in the host's mount namespace, but
/// outside its capped cgroup.
fn in_mount_namespace(layout: &Layout, host: &Host, program: &str) -> Command {
    let namespace_file = layout.namespace_file(&host.name, "mnt");
    let mut command = Command::new("nsenter");
    command.arg(format!("--mount={}", namespace_file.display()));
    command.args([program, "--no-mtab", "--no-canonicalize"]);
    command
}

/// Caps the host's memory. Call [`refresh`] every second from then on.
pub fn cap(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let controller = Controller::of(layout, host)?;
    let path = fake_meminfo(layout, host);
    write_meminfo(&path, HEADROOM)?;
    let mut mount = in_mount_namespace(layout, host, "mount");
    run_with_input(mount.arg("--bind").arg(&path).arg(MEMINFO), "")?;
    controller.cap()
}

/// Updates the free memory that a capped host sees.
pub fn refresh(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let available = Controller::of(layout, host)?.available()?;
    write_meminfo(&fake_meminfo(layout, host), available)
}

/// Removes the cap. Idempotent.
pub fn release(layout: &Layout, host: &Host) -> anyhow::Result<()> {
    let path = fake_meminfo(layout, host);
    if !path.exists() {
        return Ok(());
    }
    Controller::of(layout, host)?.uncap()?;
    // The file is no longer mounted if the host has rebooted since it was capped.
    let mut unmount = in_mount_namespace(layout, host, "umount");
    let _ = run_with_input(unmount.args(["--lazy", MEMINFO]), "");
    fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))
}

/// Overwrites the file in place, because it is mounted and a reader must never find it empty.
fn write_meminfo(path: &Path, available: u64) -> anyhow::Result<()> {
    let text = with_available(&fs::read_to_string(MEMINFO)?, available);
    let mut options = fs::OpenOptions::new();
    let file = options.create(true).write(true).truncate(false).open(path);
    file.and_then(|file| file.write_all_at(text.as_bytes(), 0))
        .with_context(|| format!("write {}", path.display()))
}

/// Lowers the free memory in the text of `/proc/meminfo` to `available` bytes.
fn with_available(meminfo: &str, available: u64) -> String {
    meminfo
        .lines()
        .map(|line| lowered_line(line, available).unwrap_or_else(|| format!("{line}\n")))
        .collect()
}

/// Lowers a line such as `MemFree:   10 kB` to at most `available` bytes, and keeps its length.
/// Returns `None` if the line is not about free memory.
fn lowered_line(line: &str, available: u64) -> Option<String> {
    let (name, value) = line.split_once(':')?;
    if !matches!(name, "MemFree" | "MemAvailable") {
        return None;
    }
    let real_kib: u64 = value.trim().strip_suffix(" kB")?.parse().ok()?;
    let kib = real_kib.min(available / 1024);
    let width = value.len() - " kB".len();
    Some(format!("{name}:{kib:>width$} kB\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_free_memory_is_lowered_and_lines_keep_their_length() {
        let real = "MemTotal:  900000 kB\nMemFree:       10 kB\nMemAvailable:  800000 kB\nHugePages_Free: 0\n";
        assert_eq!(
            with_available(real, 1 << 20),
            real.replace("800000", "  1024")
        );
    }

    #[test]
    fn the_cap_is_just_above_the_working_set_on_both_cgroup_versions() {
        // The working set is a usage of 1000 bytes, less 300 bytes of inactive files.
        let cap = (1000 - 300 + HEADROOM).to_string();
        // The rows are cgroup v1 and v2. `stat` is the content of `memory.stat`. `capped` and
        // `uncapped` are the expected contents of the two limit files.
        for (files, stat, capped, uncapped) in [
            (
                [
                    "memory.usage_in_bytes",
                    "memory.limit_in_bytes",
                    "memory.memsw.limit_in_bytes",
                ],
                "inactive_file 1\ntotal_inactive_file 300\n",
                [cap.as_str(), cap.as_str()],
                "-1",
            ),
            (
                ["memory.current", "memory.max", "memory.swap.max"],
                "inactive_anon 1\ninactive_file 300\n",
                [cap.as_str(), "0"],
                "max",
            ),
        ] {
            let [usage_file, limit_file, swap_limit_file] = files;
            let directory = tempfile::tempdir().unwrap();
            assert!(Controller::at(directory.path().into()).is_none());
            for file in files {
                fs::write(directory.path().join(file), "1000\n").unwrap();
            }
            fs::write(directory.path().join("memory.stat"), stat).unwrap();
            let controller = Controller::at(directory.path().into()).unwrap();
            let limits =
                || [limit_file, swap_limit_file].map(|file| controller.read(file).unwrap());
            controller.cap().unwrap();
            assert_eq!(limits(), capped);
            // The usage grows by 200 bytes.
            controller.write(usage_file, "1200").unwrap();
            assert_eq!(controller.available().unwrap(), HEADROOM - 200);
            controller.uncap().unwrap();
            assert_eq!(limits(), [uncapped; 2]);
        }
    }
}
