//! The host's capabilities, rlimits, cgroup hierarchy and devices. The process that starts a
//! container reads these facts once, so that a pure function can build the OCI spec.

use std::collections::BTreeSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::sys::resource::{Resource, getrlimit};

use crate::container::security::capabilities;
use crate::host::cgroup::{self, Hierarchy};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceNode {
    pub path: PathBuf,
    /// Whether this is a block device. Otherwise it is a character device.
    pub block: bool,
    pub major: i64,
    pub minor: i64,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl DeviceNode {
    /// Returns `None` if `path` is not a device.
    pub fn read(path: &Path) -> std::io::Result<Option<DeviceNode>> {
        let meta = std::fs::metadata(path)?;
        let block = meta.file_type().is_block_device();
        if !block && !meta.file_type().is_char_device() {
            return Ok(None);
        }
        Ok(Some(DeviceNode {
            path: path.to_owned(),
            block,
            major: libc::major(meta.rdev()) as i64,
            minor: libc::minor(meta.rdev()) as i64,
            mode: meta.mode() & 0o7777,
            uid: meta.uid(),
            gid: meta.gid(),
        }))
    }

    /// Returns the device node for a container's device, with the mode and owner that the container
    /// requests.
    pub fn of(device: &crate::spec::Device) -> std::io::Result<Option<DeviceNode>> {
        let [mode, uid, gid] = device.access;
        Ok(Self::from_number_or_file(device)?.map(|node| DeviceNode {
            mode: mode.map_or(node.mode, |bits| bits & 0o777),
            uid: uid.unwrap_or(node.uid),
            gid: gid.unwrap_or(node.gid),
            ..node
        }))
    }

    /// Builds the device node from the device's major and minor number, if they are given.
    /// Otherwise it reads the host's device file at `device.source`.
    fn from_number_or_file(device: &crate::spec::Device) -> std::io::Result<Option<DeviceNode>> {
        let Some((block, major, minor)) = device.number else {
            return Self::read(&device.source);
        };
        Ok(Some(DeviceNode {
            path: device.target.clone(),
            block,
            major,
            minor,
            mode: 0o666,
            uid: 0,
            gid: 0,
        }))
    }
}

#[derive(Clone, Debug)]
pub struct Machine {
    pub hierarchy: Hierarchy,
    /// The capabilities in this process's bounding set.
    pub bounding: BTreeSet<&'static str>,
    /// This process's soft and hard RLIMIT_NOFILE, which bound what a container can get.
    pub open_files: (u64, u64),
    /// This process's hard RLIMIT_NPROC.
    pub max_processes: u64,
    /// This process's hard RLIMIT_CORE.
    pub max_core_bytes: u64,
    /// The CPUs' `thermal_throttle` directories. They are a side channel, so the kubelet masks them
    /// in containers.
    pub thermal_paths: Vec<String>,
    /// All device nodes below `/dev`, for privileged containers.
    pub devices: Vec<DeviceNode>,
}

impl Machine {
    pub fn observe(with_devices: bool) -> std::io::Result<Machine> {
        let status = std::fs::read_to_string("/proc/self/status")?;
        let open_files = getrlimit(Resource::RLIMIT_NOFILE)?;
        let mut devices = Vec::new();
        if with_devices {
            collect_devices(Path::new("/dev"), MAX_DEV_DEPTH, &mut devices);
        }
        Ok(Machine {
            hierarchy: cgroup::Hierarchy::detect(),
            bounding: capabilities::bounding(&status),
            open_files,
            max_processes: hard_limit(Resource::RLIMIT_NPROC)?,
            max_core_bytes: hard_limit(Resource::RLIMIT_CORE)?,
            thermal_paths: thermal_throttle_paths(),
            devices,
        })
    }
}

fn hard_limit(resource: Resource) -> std::io::Result<u64> {
    let (_soft, hard) = getrlimit(resource)?;
    Ok(hard)
}

fn thermal_throttle_paths() -> Vec<String> {
    let Ok(cpus) = std::fs::read_dir("/sys/devices/system/cpu") else {
        return Vec::new();
    };
    cpus.flatten()
        .map(|cpu| cpu.path().join("thermal_throttle"))
        .filter(|path| path.exists())
        .map(|path| path.display().to_string())
        .collect()
}

/// How many levels of subdirectories of `/dev` are searched.
const MAX_DEV_DEPTH: u32 = 4;

/// The entries of `/dev` that are not passed to privileged containers, because each container has
/// its own. containerd skips the same entries.
const PER_CONTAINER: &[&str] = &[
    "pts",
    "shm",
    "fd",
    "mqueue",
    "console",
    "ptmx",
    ".lxc",
    ".lxd-mounts",
];

fn collect_devices(directory: &Path, levels_left: u32, into: &mut Vec<DeviceNode>) {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return;
    };
    for entry in entries.flatten() {
        if PER_CONTAINER.iter().any(|name| entry.file_name() == *name) {
            continue;
        }
        let Ok(kind) = entry.file_type() else {
            continue;
        };
        if kind.is_dir() && levels_left > 0 {
            collect_devices(&entry.path(), levels_left - 1, into);
        } else if (kind.is_block_device() || kind.is_char_device())
            && let Ok(Some(node)) = DeviceNode::read(&entry.path())
        {
            into.push(node);
        }
    }
    into.sort_by(|a, b| a.path.cmp(&b.path));
}
