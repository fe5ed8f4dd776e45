//! Control groups, versions 1 and 2: the pods' cgroup tree, limits, statistics and OOM kills.
//!
//! libcontainer creates and configures each container's own cgroup, and this module manages the
//! cgroups above those. A *group* is a cgroup's path relative to the root of a hierarchy. The
//! layout is the kubelet's: `<parent>/kubepods[/burstable|/besteffort]/pod<uid>/<container id>`.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use crate::spec::{Qos, Resources};

pub mod details;
mod freezer;
pub mod stats;

pub const ROOT: &str = "/sys/fs/cgroup";

/// The cgroup version that this machine uses, and where its controllers are mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Hierarchy {
    /// The mount point of each hierarchy, by its directory name below `/sys/fs/cgroup`, such as `cpu,cpuacct`.
    V1 {
        controllers: BTreeMap<String, PathBuf>,
    },
    V2 {
        root: PathBuf,
    },
}

impl Hierarchy {
    /// Detects the hierarchy from the mount table. The table grows with the pods, so the result is cached once cgroups are found.
    pub fn detect() -> Hierarchy {
        static FOUND: OnceLock<Hierarchy> = OnceLock::new();
        if let Some(found) = FOUND.get() {
            return found.clone();
        }
        let mountinfo = caravel_tree::mounts::table().unwrap_or_default();
        let found = Hierarchy::parse(&String::from_utf8_lossy(&mountinfo));
        if !found.directories("/").is_empty() {
            FOUND.get_or_init(|| found.clone());
        }
        found
    }

    fn parse(mountinfo: &str) -> Hierarchy {
        let mut controllers = BTreeMap::new();
        let mut unified = None;
        for line in mountinfo.lines() {
            // A line is `ID PARENT DEVICE ROOT MOUNT-POINT OPTIONS - TYPE SOURCE OPTIONS`.
            let Some((mount, file_system)) = line.split_once(" - ") else {
                continue;
            };
            let Some(point) = mount.split(' ').nth(4) else {
                continue;
            };
            let point = PathBuf::from(point);
            if !point.starts_with(ROOT) {
                continue;
            }
            match file_system.split(' ').next() {
                // Named hierarchies, such as `name=systemd`, have no controller.
                Some("cgroup") if !file_system.contains("name=") => {
                    if let Some(name) = point.file_name().and_then(|name| name.to_str()) {
                        controllers.insert(name.to_owned(), point.clone());
                    }
                }
                Some("cgroup2") if point == Path::new(ROOT) => unified = Some(point),
                // Another file system is mounted over the root, and hides any earlier mount.
                _ if point == Path::new(ROOT) => unified = None,
                _ => {}
            }
        }
        // The topmost mount at `/sys/fs/cgroup` decides the version, as it does for libcontainer.
        // A mounted version 1 controller proves nothing, because some VPN clients mount one below a
        // version 2 root.
        match unified {
            Some(root) => Hierarchy::V2 { root },
            None => Hierarchy::V1 { controllers },
        }
    }

    /// The directories of one group, one per hierarchy.
    pub fn directories(&self, group: &str) -> Vec<PathBuf> {
        let below = |mount: &Path| mount.join(group.trim_start_matches('/'));
        match self {
            Hierarchy::V1 { controllers } => {
                controllers.values().map(|mount| below(mount)).collect()
            }
            Hierarchy::V2 { root } => vec![below(root)],
        }
    }

    /// The group's directory for one controller, such as `memory` or `cpu`. In version 2, all controllers share one directory.
    pub fn directory(&self, controller: &str, group: &str) -> Option<PathBuf> {
        match self {
            Hierarchy::V2 { root } => Some(root.join(group.trim_start_matches('/'))),
            Hierarchy::V1 { controllers } => controllers
                .iter()
                .find(|(name, _)| name.split(',').any(|part| part == controller))
                .map(|(_, mount)| mount.join(group.trim_start_matches('/'))),
        }
    }

    /// Creates a group and its ancestors, with all controllers enabled for its children.
    pub fn create(&self, group: &str) -> io::Result<()> {
        self.create_leaf(group)?;
        if let Hierarchy::V2 { root } = self {
            enable_controllers(&root.join(group.trim_start_matches('/')));
        }
        Ok(())
    }

    /// Creates a group that can hold processes. It enables no controllers for its children, because
    /// a version 2 group that enables them cannot hold processes.
    pub fn create_leaf(&self, group: &str) -> io::Result<()> {
        let parts: Vec<&str> = group.split('/').filter(|part| !part.is_empty()).collect();
        for depth in 1..=parts.len() {
            let group = parts[..depth].join("/");
            for directory in self.directories(&group) {
                match fs::create_dir(&directory) {
                    Ok(()) => self.inherit_cpuset(&directory)?,
                    Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                    Err(error) => return Err(with_path(&directory, error)),
                }
                if matches!(self, Hierarchy::V2 { .. })
                    && let Some(parent) = directory.parent()
                {
                    enable_controllers(parent);
                }
            }
        }
        Ok(())
    }

    /// Moves a process into a group in every hierarchy. It tries them all, and returns the last error.
    pub fn attach(&self, group: &str, pid: u32) -> io::Result<()> {
        let mut result = Ok(());
        for directory in self.directories(group) {
            let file = directory.join("cgroup.procs");
            if let Err(error) = fs::write(&file, pid.to_string()) {
                result = Err(with_path(&file, error));
            }
        }
        result
    }

    /// Copies the parent's cpuset. A new version 1 cpuset is empty, and refuses processes until it has CPUs and memory nodes.
    fn inherit_cpuset(&self, directory: &Path) -> io::Result<()> {
        for file in ["cpuset.cpus", "cpuset.mems"] {
            let (own, parent) = (directory.join(file), directory.join("..").join(file));
            if matches!(self, Hierarchy::V1 { .. }) && own.exists() {
                let value =
                    fs::read_to_string(&parent).map_err(|error| with_path(&parent, error))?;
                fs::write(&own, value.trim()).map_err(|error| with_path(&own, error))?;
            }
        }
        Ok(())
    }

    /// Writes the resource limits of a group.
    pub fn limit(&self, group: &str, limits: &Resources) -> io::Result<()> {
        for (controller, file, value) in limit_writes(matches!(self, Hierarchy::V2 { .. }), limits)
        {
            let Some(directory) = self.directory(controller, group) else {
                continue;
            };
            let path = directory.join(file);
            if controller == "hugetlb" && !path.exists() {
                continue;
            }
            fs::write(&path, value).map_err(|error| with_path(&path, error))?;
        }
        Ok(())
    }

    /// Prevents a container from using swap to exceed its memory limit. In version 2, it also makes
    /// an OOM kill terminate all the container's processes together.
    pub fn confine_memory(&self, group: &str, limit: Option<i64>) -> io::Result<()> {
        let settings = match self {
            Hierarchy::V2 { .. } => vec![("memory.oom.group", 1), ("memory.swap.max", 0)],
            Hierarchy::V1 { .. } => match limit {
                Some(limit) => {
                    let limit = if limit > 0 { limit } else { -1 };
                    vec![("memory.memsw.limit_in_bytes", limit)]
                }
                None => Vec::new(),
            },
        };
        let Some(directory) = self.directory("memory", group) else {
            return Ok(());
        };
        settings
            .into_iter()
            .try_for_each(|(file, value)| write_if_supported(&directory.join(file), value))
    }

    /// All processes in the group and below it.
    pub fn processes(&self, group: &str) -> Vec<i32> {
        let mut pids = Vec::new();
        // In version 1 every hierarchy holds the same processes; the first existing one is enough.
        if let Some(directory) = self
            .directories(group)
            .into_iter()
            .find(|directory| directory.exists())
        {
            collect_pids(&directory, &mut pids);
        }
        pids
    }

    /// Sends SIGKILL to all processes in the group and below it.
    pub fn kill(&self, group: &str) {
        if let Hierarchy::V2 { root } = self
            && fs::write(
                root.join(group.trim_start_matches('/')).join("cgroup.kill"),
                "1",
            )
            .is_ok()
        {
            return;
        }
        for pid in self.processes(group) {
            let _ = nix::sys::signal::kill(
                nix::unistd::Pid::from_raw(pid),
                nix::sys::signal::Signal::SIGKILL,
            );
        }
    }

    /// Removes the group and everything below, killing what is left in it. Blocks up to two seconds.
    pub fn remove(&self, group: &str) -> io::Result<()> {
        if group.trim_matches('/').is_empty() {
            return Err(io::Error::other(
                "refusing to remove the root control group",
            ));
        }
        let mut last = Ok(());
        const MAX_ATTEMPTS: u32 = 40;
        for attempt in 0..MAX_ATTEMPTS {
            if attempt > 0 {
                self.kill(group);
                std::thread::sleep(Duration::from_millis(50));
            }
            last = self
                .directories(group)
                .iter()
                .try_for_each(|directory| remove_tree(directory));
            if last.is_ok() {
                break;
            }
        }
        if let Hierarchy::V1 { .. } = self {
            // An external OCI runtime, such as crun, also creates the group in the hierarchies that
            // have no controllers.
            for name in ["systemd", "unified"] {
                let _ = remove_tree(
                    &Path::new(ROOT)
                        .join(name)
                        .join(group.trim_start_matches('/')),
                );
            }
        }
        last
    }
}

fn collect_pids(directory: &Path, into: &mut Vec<i32>) {
    let procs = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    into.extend(
        procs
            .lines()
            .filter_map(|line| line.parse::<i32>().ok())
            .filter(|pid| *pid > 0),
    );
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect_pids(&entry.path(), into);
        }
    }
}

fn remove_tree(directory: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(with_path(directory, error)),
    };
    for entry in entries.flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path())?;
        }
    }
    match fs::remove_dir(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(with_path(directory, error)),
        _ => Ok(()),
    }
}

/// Enables the controllers for a version 2 group's children. Controllers that the kernel or an outer container manager withholds are
/// skipped individually.
fn enable_controllers(directory: &Path) {
    let available = fs::read_to_string(directory.join("cgroup.controllers")).unwrap_or_default();
    for controller in available.split_whitespace() {
        if ["cpu", "cpuset", "io", "memory", "pids", "hugetlb"].contains(&controller) {
            let file = directory.join("cgroup.subtree_control");
            if let Err(error) = fs::write(&file, format!("+{controller}")) {
                tracing::debug!(controller, file = %file.display(), %error, "cannot enable a cgroup controller");
            }
        }
    }
}

/// Writes a cgroup file, unless the kernel lacks the feature, such as swap accounting. On such a
/// kernel, the file is missing or the write fails as unsupported.
fn write_if_supported(file: &Path, value: i64) -> io::Result<()> {
    match fs::write(file, value.to_string()) {
        Err(error) if error.kind() != io::ErrorKind::Unsupported && file.exists() => {
            Err(with_path(file, error))
        }
        _ => Ok(()),
    }
}

fn with_path(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Translates limits into cgroup writes, each as (version 1 controller, file, value).
fn limit_writes(is_v2: bool, limits: &Resources) -> Vec<(&'static str, String, String)> {
    let mut list = Vec::new();
    let mut set =
        |controller, file: &str, value: String| list.push((controller, file.to_owned(), value));
    if let Some(shares) = limits.cpu_shares.map(|shares| shares.clamp(2, 262_144)) {
        if is_v2 {
            set("cpu", "cpu.weight", weight(shares).to_string());
        } else {
            set("cpu", "cpu.shares", shares.to_string());
        }
    }
    if let Some(quota) = limits.cpu_quota {
        let period = limits.cpu_period.unwrap_or(100_000);
        if is_v2 {
            let quota = if quota > 0 {
                quota.to_string()
            } else {
                "max".to_owned()
            };
            set("cpu", "cpu.max", format!("{quota} {period}"));
        } else {
            set("cpu", "cpu.cfs_period_us", period.to_string());
            set(
                "cpu",
                "cpu.cfs_quota_us",
                if quota > 0 { quota } else { -1 }.to_string(),
            );
        }
    }
    if let Some(limit) = limits.memory_limit {
        let (file, unlimited) = if is_v2 {
            ("memory.max", "max")
        } else {
            ("memory.limit_in_bytes", "-1")
        };
        set(
            "memory",
            file,
            if limit > 0 {
                limit.to_string()
            } else {
                unlimited.to_owned()
            },
        );
    }
    if let Some(pids) = limits.pids {
        set(
            "pids",
            "pids.max",
            if pids > 0 {
                pids.to_string()
            } else {
                "max".to_owned()
            },
        );
    }
    if let Some(cpus) = &limits.cpuset {
        set("cpuset", "cpuset.cpus", cpus.clone());
    }
    for (size, bytes) in &limits.hugepages {
        let file = if is_v2 { "max" } else { "limit_in_bytes" };
        // With the `rsvd.` limit, a process that maps too many pages gets an error rather than SIGBUS.
        for kind in ["", "rsvd."] {
            set(
                "hugetlb",
                &format!("hugetlb.{size}.{kind}{file}"),
                bytes.to_string(),
            );
        }
    }
    list
}

/// Converts CPU shares to a version 2 weight as runc does, mapping 2..=262144 onto 1..=10000.
fn weight(shares: u64) -> u64 {
    1 + ((shares - 2) * 9999) / 262_142
}

/// The pod's group below each hierarchy's root.
pub fn pod_group(parent: &str, qos: Qos, pod_uid: &str) -> String {
    format!("{}/pod{pod_uid}", qos_group(parent, qos))
}

pub fn qos_group(parent: &str, qos: Qos) -> String {
    let parent = parent.trim_end_matches('/');
    match qos {
        Qos::Guaranteed => format!("{parent}/kubepods"),
        Qos::Burstable => format!("{parent}/kubepods/burstable"),
        Qos::BestEffort => format!("{parent}/kubepods/besteffort"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_are_detected_from_the_mount_table() {
        let v1 = "32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu\n\
                  35 31 0:32 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                  40 31 0:37 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n\
                  41 31 0:38 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                  50 31 0:38 / /run/other/memory rw - cgroup cgroup rw\n";
        let hierarchy = Hierarchy::parse(v1);
        assert_eq!(
            hierarchy.directory("cpuacct", "/a/b"),
            Some("/sys/fs/cgroup/cpu,cpuacct/a/b".into())
        );
        assert_eq!(hierarchy.directories("/a").len(), 2);
        let v2 = "30 23 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";
        assert_eq!(Hierarchy::parse(v2), Hierarchy::V2 { root: ROOT.into() });
    }

    #[test]
    fn limits_are_translated_for_both_versions() {
        let limits = Resources {
            cpu_shares: Some(1024),
            cpu_quota: Some(10_000),
            memory_limit: Some(1 << 20),
            pids: Some(5),
            ..Resources::default()
        };
        let text = |is_v2| {
            limit_writes(is_v2, &limits)
                .iter()
                .map(|(_, f, v)| format!("{f}={v}"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            text(true),
            "cpu.weight=39 cpu.max=10000 100000 memory.max=1048576 pids.max=5"
        );
        assert_eq!(
            text(false),
            "cpu.shares=1024 cpu.cfs_period_us=100000 cpu.cfs_quota_us=10000 memory.limit_in_bytes=1048576 pids.max=5"
        );
        assert_eq!((weight(2), weight(262_144)), (1, 10_000));
        assert_eq!(
            pod_group("/caravel", Qos::Burstable, "u"),
            "/caravel/kubepods/burstable/podu"
        );
    }

    #[test]
    fn the_topmost_mount_decides_the_version() {
        let v2 = "1 0 0:1 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";
        let tmpfs = "2 0 0:2 / /sys/fs/cgroup rw - tmpfs tmpfs rw\n";
        let v1 = "3 0 0:3 / /sys/fs/cgroup/net_cls rw - cgroup net_cls rw,net_cls\n";
        for (mounts, is_v2) in [
            (vec![v2, v1], true),
            (vec![v2, tmpfs, v1], false),
            (vec![tmpfs, v1, v2], true),
        ] {
            let found = Hierarchy::parse(&mounts.concat());
            assert_eq!(matches!(found, Hierarchy::V2 { .. }), is_v2, "{mounts:?}");
        }
    }

    #[test]
    fn a_refused_swap_limit_is_an_error_and_a_missing_file_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_owned();
        // A directory in place of the file makes the write fail.
        fs::create_dir_all(root.join("refusing/memory.swap.max")).unwrap();
        let hierarchy = Hierarchy::V2 { root };
        assert!(hierarchy.confine_memory("missing", None).is_ok());
        assert!(hierarchy.confine_memory("refusing", None).is_err());
    }
}
