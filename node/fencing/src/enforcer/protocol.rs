//! The files through which the daemon and an enforcer communicate. An *enforcer* is a process
//! outside the daemon that kills a fenced pod at its deadline, if the node has not renewed its
//! Lease by then.
//!
//! The daemon writes the enforcer's configuration, an [`Order`], and the enforcer writes its
//! [`Status`]. Both are JSON.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_runtime::state::Process;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The name of the subcommand. Its argument is the path of an [`Order`].
pub const COMMAND: &str = "fence-enforcer";

/// Returns the enforcers' cgroup. They need their own, because in the daemon's cgroup they would be
/// killed or frozen together with the daemon.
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

/// An enforcer's configuration. The process exits when this file changes or is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order {
    /// A random ID that distinguishes a process from its replacement.
    pub id: u64,
    pub version: String,
    pub node: Node,
    /// The watchdog device, and the timeout to request from it.
    pub watchdog: Option<(PathBuf, Duration)>,
}

/// An enforcer's heartbeat, which it writes on every pass of its loop.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Status {
    pub id: u64,
    pub process: Process,
    /// When it was written, on the clock of `deadlines::now`.
    pub at: Duration,
    /// The watchdog's actual timeout, zero without a watchdog, or the error of arming it.
    pub watchdog: Result<Duration, String>,
    /// Whether the kernel disarms the watchdog if this process is killed.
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
