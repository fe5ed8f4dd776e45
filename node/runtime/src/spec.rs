//! The runtime's inputs: the specifications of sandboxes, containers and exec sessions.
//!
//! They are stored as JSON in the state directory, where a later release must be able to read them.
//! So fields must never be removed or renamed, and each new field needs a default.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::runtime::Size;

/// A pod's QoS class, which selects its parent cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Qos {
    Guaranteed,
    Burstable,
    #[default]
    BestEffort,
}

/// A pod's shared namespaces, `/dev/shm` and cgroup parent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SandboxSpec {
    pub pod_uid: String,
    /// The caller's own data. The runtime only stores it, and returns it from `sandboxes()`.
    pub labels: BTreeMap<String, String>,
    pub hostname: String,
    pub host_network: bool,
    pub host_ipc: bool,
    pub host_pid: bool,
    /// One PID namespace for all containers (`shareProcessNamespace`), kept by a pause process.
    pub share_pid: bool,
    pub sysctls: BTreeMap<String, String>,
    pub qos: Qos,
    /// The limits of the pod's cgroup, which cover all its containers. Fields that are `None` are left unchanged.
    pub resources: Resources,
    /// The size of `/dev/shm` in bytes; 64 MiB when absent.
    pub shm_size: Option<u64>,
    /// A user namespace for the pod (`hostUsers: false`).
    pub own_users: bool,
    /// An OCI runtime such as crun that runs the containers instead of libcontainer.
    pub runtime: Option<PathBuf>,
}

/// Resource limits in the units of cgroups.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// cgroup v1 `cpu.shares` (2..=262144); converted to `cpu.weight` on v2.
    pub cpu_shares: Option<u64>,
    /// The CPU time per `cpu_period`, in microseconds. `None` or a value <= 0 means no limit.
    pub cpu_quota: Option<i64>,
    /// The CFS period in microseconds; 100000 when absent.
    pub cpu_period: Option<u64>,
    pub cpuset: Option<String>,
    /// The memory limit in bytes.
    pub memory_limit: Option<i64>,
    pub pids: Option<i64>,
    /// The limit in bytes for each page size, named as the kernel does (`2MB`).
    pub hugepages: BTreeMap<String, u64>,
}

/// The user and groups of the process: the image's `USER` and the pod's overrides. Names are
/// resolved in the container's own `/etc/passwd` and `/etc/group`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserSpec {
    /// The image configuration's `User`: `""`, `name`, `uid`, `name:group`, `uid:gid`.
    pub image: String,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// `supplementalGroups` and `fsGroup`.
    pub supplemental: Vec<u32>,
    /// `supplementalGroupsPolicy: Strict`: groups of the image's /etc/group are not added.
    pub strict_groups: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    #[default]
    Private,
    HostToContainer,
    Bidirectional,
}

/// A bind mount from the host into the container. `target` is an absolute path in the container; if
/// `target` is missing, it is created, as a file if `source` is a file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
    /// Whether submounts are read-only too (`recursiveReadOnly`).
    pub recursive_read_only: bool,
    pub propagation: Propagation,
    /// Whether the source does not belong to the pod, as with a `hostPath`. If such a mount is
    /// read-only, the runtime creates no mount points for other mounts inside it.
    pub foreign: bool,
    /// Any of `noexec`, `nodev` and `nosuid`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub options: Vec<String>,
}

impl Mount {
    /// A private bind mount.
    pub fn bind(source: impl Into<PathBuf>, target: impl Into<PathBuf>, read_only: bool) -> Self {
        Mount {
            source: source.into(),
            target: target.into(),
            read_only,
            ..Mount::default()
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum Seccomp {
    #[default]
    Unconfined,
    RuntimeDefault,
    /// An OCI seccomp profile (JSON) on this machine.
    Localhost(PathBuf),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Security {
    pub privileged: bool,
    /// Capability names, with or without `CAP_`; `ALL` is allowed.
    pub add_capabilities: Vec<String>,
    pub drop_capabilities: Vec<String>,
    /// `allowPrivilegeEscalation: false`.
    pub no_new_privileges: bool,
    pub read_only_root: bool,
    pub seccomp: Seccomp,
    /// `procMount: Unmasked`.
    pub unmasked_proc: bool,
    /// The name of an AppArmor profile that is already loaded.
    pub apparmor: Option<String>,
}

/// Which PID namespace the container's first process is in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PidMode {
    /// As the sandbox specifies: the host's, the pod's shared one, or a new one.
    #[default]
    Sandbox,
    /// The PID namespace of another running container (`targetContainerName` of an ephemeral
    /// container).
    Container(String),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Device {
    pub source: PathBuf,
    pub target: PathBuf,
    /// Any of the letters `r`, `w` and `m` (mknod).
    pub permissions: String,
    /// Whether it is a block device, and its major and minor number. If this is set, `source` is not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub number: Option<(bool, i64, i64)>,
    /// The mode, UID and GID in the container, where they differ from those of `source`.
    pub access: [Option<u32>; 3],
}

/// An OCI hook: a program on the host that runs at one stage of the container's lifecycle.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Hook {
    /// The OCI name of the stage, such as `createContainer`.
    pub stage: String,
    pub path: PathBuf,
    pub args: Vec<String>,
    pub env: Vec<String>,
    pub timeout_seconds: Option<i64>,
}

/// The location and rotation of the CRI log. A full log is renamed from `path` to
/// `path.<timestamp>`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogSpec {
    /// If absent, no log is written, but attached clients still get the output.
    pub path: Option<PathBuf>,
    /// The size in bytes at which the file is rotated.
    pub max_size: u64,
    /// The number of files that are kept, including the current one. It is at least 2.
    pub max_files: u32,
}

impl Default for LogSpec {
    fn default() -> Self {
        LogSpec {
            path: None,
            max_size: 10 * 1024 * 1024,
            max_files: 5,
        }
    }
}

/// One container in an existing sandbox.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerSpec {
    /// An ID that is unique on the node, of at most 64 characters from `[a-z0-9-]`.
    pub id: String,
    pub pod_uid: String,
    /// The caller's own data. The runtime only stores it, and returns it from `list()`.
    pub labels: BTreeMap<String, String>,
    /// The lower directories of the overlay: the unpacked image layers, topmost first. They are
    /// never written to.
    pub lower: Vec<PathBuf>,
    pub args: Vec<String>,
    pub env: Vec<(String, String)>,
    /// Variables whose values are not UTF-8.
    pub binary_env: Vec<(String, Vec<u8>)>,
    /// The working directory; `/` when absent. It is created if the image lacks it.
    pub cwd: Option<PathBuf>,
    pub user: UserSpec,
    pub mounts: Vec<Mount>,
    /// The paths of the image's `VOLUME`s. Each is backed by a directory on the node's disk, and is
    /// writable even if the root file system is read-only.
    pub writable: Vec<PathBuf>,
    pub resources: Resources,
    /// The OOM score adjustment. It is ignored if this machine does not let the daemon set it.
    pub oom_score_adj: Option<i32>,
    pub security: Security,
    pub pid: PidMode,
    pub devices: Vec<Device>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hooks: Vec<Hook>,
    pub tty: bool,
    pub stdin: bool,
    /// The container's stdin closes when the first attached client disconnects.
    pub stdin_once: bool,
    pub log: LogSpec,
    /// Whether this is a *trial* container, which checks that the machine can run containers. Its
    /// process writes a few files and exits, instead of executing `args`.
    #[serde(skip)]
    pub is_trial: bool,
}

/// A process to run in a running container, with the container's own user, environment and limits.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecSpec {
    pub args: Vec<String>,
    pub tty: bool,
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// Added to the container's environment.
    pub env: Vec<(String, String)>,
    /// The initial size of the terminal.
    pub size: Option<Size>,
    /// Whether every process that the command started is killed too, if the session is dropped
    /// before the output has ended. Probes and lifecycle hooks set this.
    pub kill_children: bool,
}
