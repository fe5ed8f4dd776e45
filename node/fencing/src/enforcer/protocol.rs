//! The two files between the daemon and an enforcer process.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_runtime::state::Process;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The program's first argument. The second is the path of an [`Order`].
pub const COMMAND: &str = "fence-enforcer";

/// The enforcers' cgroup. In the daemon's, they would be killed or frozen with it.
pub fn cgroup(parent: &str) -> String {
    format!("{}/fencing", parent.trim_end_matches('/'))
}

/// The places of a node's pods.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub run_dir: PathBuf,
    pub kubelet_dir: PathBuf,
    pub cgroup_parent: String,
}

/// The process exits when this file changes or is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order {
    /// Tells a process from its replacement.
    pub id: u64,
    pub version: String,
    pub node: Node,
    /// The device, and the timeout to ask it for.
    pub watchdog: Option<(PathBuf, Duration)>,
}

/// Written in every round.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Status {
    pub id: u64,
    pub process: Process,
    /// By `deadlines::now`.
    pub at: Duration,
    /// The device's real timeout, or zero without one.
    pub watchdog: Result<Duration, String>,
    /// The kernel disarms the device if this process is killed.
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
