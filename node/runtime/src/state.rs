//! The runtime's outputs: the state and statistics of sandboxes and containers.
//!
//! A *shim* is the process that starts and supervises one container.

use std::collections::BTreeMap;
use std::path::PathBuf;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::spec::{ContainerSpec, SandboxSpec};

/// Identifies a process that started since the last boot. The PID alone could have been reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: i32,
    /// Clock ticks since boot (`/proc/<pid>/stat` field 22).
    pub start_time: u64,
}

/// A pod's user namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UserNamespace {
    pub namespace: PathBuf,
    /// The host UID and GID of the pod's root user.
    pub first: u32,
}

impl UserNamespace {
    /// A pod has the IDs from 0 to 65535.
    pub const COUNT: u32 = 1 << 16;
}

/// A sandbox that `create_sandbox` has created. `netns`, `ipc`, `uts` and `pid` are the paths of
/// bind mounts of its Linux namespaces. Each is `None` if the sandbox lacks that namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sandbox {
    pub spec: SandboxSpec,
    pub netns: Option<PathBuf>,
    pub ipc: Option<PathBuf>,
    pub uts: Option<PathBuf>,
    pub pid: Option<PathBuf>,
    #[serde(default)]
    pub users: Option<UserNamespace>,
    pub pause: Option<Process>,
    /// The tmpfs that all containers of the pod mount at `/dev/shm`.
    pub shm: Option<PathBuf>,
    /// Path of the pod's cgroup below each controller's mount point.
    pub cgroup: String,
    pub created_at: Timestamp,
}

impl Sandbox {
    /// Maps a UID or GID in the pod to the host's.
    pub fn host_id(&self, id: u32) -> u32 {
        id.saturating_add(self.users.as_ref().map_or(0, |users| users.first))
    }
}

/// A container's running process. `pid` and `start_time` identify it, as in [`Process`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Started {
    pub pid: i32,
    pub start_time: u64,
    pub started_at: Timestamp,
}

/// A container's exit status, which the shim writes before it exits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code as a shell reports it: 128 + signal when killed.
    pub code: i32,
    pub signal: Option<i32>,
    /// Whether one of the container's processes was OOM-killed, and the exit code is not 0.
    pub oom: bool,
    pub started_at: Timestamp,
    pub finished_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// The shim has been started and has not yet reported.
    Creating,
    Running(Started),
    Exited(Exit),
    /// The shim died without writing a status (kill -9); the container was killed with it.
    Lost,
    /// The container was running when the machine went down. The `Exit` is a placeholder with code
    /// 255 and the time at which the runtime noticed the interruption.
    Interrupted(Exit),
}

impl ContainerState {
    /// A container that is being created counts as running too.
    pub fn is_running(&self) -> bool {
        matches!(self, ContainerState::Running(_) | ContainerState::Creating)
    }
}

/// One container as `list()` finds it on disk.
#[derive(Clone, Debug, PartialEq)]
pub struct Container {
    pub spec: ContainerSpec,
    pub state: ContainerState,
    /// Whether the container ran before the last reboot. If so, `spec` has only the ID, the pod and
    /// the labels.
    pub earlier_boot: bool,
}

impl Container {
    pub fn id(&self) -> &str {
        &self.spec.id
    }

    pub fn labels(&self) -> &BTreeMap<String, String> {
        &self.spec.labels
    }
}

/// A notification that a container has exited. The receiver must read the container's state to get
/// the details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerExit {
    pub id: String,
    pub pod_uid: String,
}

/// The IDs that a container's first process started with, as the container sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub additional_gids: Vec<u32>,
}

/// Counters of one cgroup, at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// The cgroup's path below each controller's mount point.
    pub cgroup: String,
    /// Nanoseconds of CPU used since the cgroup was created.
    pub cpu_nanos: u64,
    pub memory_usage: u64,
    /// Usage without inactive file pages, which is what eviction and `kubectl top` use.
    pub memory_working_set: u64,
    pub memory_rss: u64,
    pub memory_cache: u64,
    pub memory_swap: u64,
    /// The number of CFS periods that have elapsed.
    pub cpu_periods: u64,
    /// The number of those periods in which the cgroup was throttled.
    pub throttled_periods: u64,
    pub throttled_nanos: u64,
    pub memory_limit: Option<u64>,
    pub page_faults: u64,
    pub major_page_faults: u64,
    pub pids: u64,
    /// How often a limit on processes has refused a fork. Only a pod's statistics have this.
    pub refused_forks: u64,
}

/// The disk usage of a container's writable layer. Measuring it walks the whole layer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    pub bytes: u64,
    pub inodes: u64,
}
