//! The files through which the daemon and an enforcer communicate. A *fenced* pod may run only
//! while its node keeps renewing its Lease. An *enforcer* is a process outside the node daemon that
//! kills such a pod if the Lease was not renewed by the pod's deadline.
//!
//! The daemon writes the enforcer's configuration, an [`Order`], and the enforcer writes its
//! [`Status`]. Both are JSON.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_runtime::state::Process;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The subcommand that runs an enforcer. Its argument is the path of an [`Order`].
pub const COMMAND: &str = "fence-enforcer";

/// Returns the enforcers' cgroup. They need a separate cgroup, because in the daemon's cgroup they
/// would be killed or frozen together with the daemon.
pub fn cgroup(parent: &str) -> String {
    format!("{}/fencing", parent.trim_end_matches('/'))
}

/// Where an enforcer finds the node's deadlines, volumes and cgroups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub run_dir: PathBuf,
    pub kubelet_dir: PathBuf,
    pub cgroup_parent: String,
}

/// An enforcer's configuration. The enforcer exits when the file with its order changes or is
/// removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order {
    /// A random ID that distinguishes an enforcer from its replacement.
    pub id: u64,
    pub version: String,
    pub node: Node,
    /// The watchdog device, and the timeout to request from it.
    pub watchdog: Option<(PathBuf, Duration)>,
}

/// An enforcer's heartbeat, which it writes on every pass of its loop.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Status {
    /// The `id` of the enforcer's [`Order`].
    pub id: u64,
    pub process: Process,
    /// When the status was written, on the same clock as the pods' deadlines.
    pub at: Duration,
    /// The watchdog's actual timeout, which is zero if there is no watchdog. The error says why the
    /// watchdog could not be armed.
    pub watchdog: Result<Duration, String>,
    /// Whether the kernel disarms the watchdog if the enforcer is killed.
    #[serde(default)]
    pub stops_on_close: bool,
}

pub(super) fn status_path(order: &Path) -> PathBuf {
    order.with_extension("status")
}

pub(super) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

pub(super) fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    caravel_host::files::replace_unflushed(path, serde_json::to_vec(value)?, 0o600)
}
