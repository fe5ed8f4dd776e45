//! Polls the files in which the node's daemon describes how to reach the other nodes. The files are
//! in the parent of the Ingress proxy's run directory.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_host::blocking;
use k8s_openapi::serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};

/// The file that lists the nodes whose `hostNetwork` endpoints must be dialed at the address of the
/// node's pod bridge, instead of the node's IP (ADR 80). It exists only while pod traffic is
/// encrypted.
pub const BRIDGE_ADDRESSES: &str = "bridge-addresses.json";
/// The file that lists the nodes that no longer answer probes (ADR 89).
const UNREACHABLE_NODES: &str = "unreachable-nodes.json";

pub(crate) struct DaemonFile {
    path: PathBuf,
    period: Duration,
    content: Option<Vec<u8>>,
    due: Instant,
}

impl DaemonFile {
    pub fn bridge_addresses(run_dir: &Path) -> Self {
        Self::new(run_dir, BRIDGE_ADDRESSES, Duration::from_secs(1))
    }

    pub fn unreachable_nodes(run_dir: &Path) -> Self {
        Self::new(run_dir, UNREACHABLE_NODES, Duration::from_millis(250))
    }

    fn new(run_dir: &Path, name: &str, period: Duration) -> Self {
        Self {
            path: run_dir.with_file_name(name),
            period,
            content: None,
            due: Instant::now(),
        }
    }

    /// Waits until the file changes, and returns its new content. A deleted file yields the
    /// default value, and an unreadable or invalid file is ignored. Cancel-safe.
    pub async fn changed<T: DeserializeOwned + Default>(&mut self) -> T {
        loop {
            sleep_until(self.due).await;
            self.due = Instant::now() + self.period;
            if let Some(value) = blocking(|| self.read()) {
                return value;
            }
        }
    }

    fn read<T: DeserializeOwned + Default>(&mut self) -> Option<T> {
        let content = match std::fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            result => Some(result.ok()?),
        };
        if content == self.content {
            return None;
        }
        self.content = content;
        match &self.content {
            Some(content) => serde_json::from_slice(content).ok(),
            None => Some(T::default()),
        }
    }
}
