//! Follows the file in which the node's daemon lists the nodes whose `hostNetwork` endpoints are dialed at a bridge address (ADR 80).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_endpoints::BridgeAddresses;
use caravel_host::blocking;
use tokio::time::{Instant, sleep_until};

/// Beside the proxy's run directory. It exists only while pod traffic is encrypted.
pub const BRIDGE_ADDRESSES: &str = "bridge-addresses.json";
const PERIOD: Duration = Duration::from_secs(1);

pub(crate) struct BridgeFile {
    path: PathBuf,
    content: Vec<u8>,
    due: Instant,
}

impl BridgeFile {
    pub fn new(run_dir: &Path) -> Self {
        Self {
            path: run_dir.with_file_name(BRIDGE_ADDRESSES),
            content: Vec::new(),
            due: Instant::now(),
        }
    }

    /// Waits for a new content. A file that cannot be read changes nothing. Cancel-safe.
    pub async fn changed(&mut self) -> BridgeAddresses {
        loop {
            sleep_until(self.due).await;
            self.due = Instant::now() + PERIOD;
            if let Some(addresses) = blocking(|| self.read()) {
                return addresses;
            }
        }
    }

    fn read(&mut self) -> Option<BridgeAddresses> {
        let content = match std::fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => b"{}".to_vec(),
            result => result.ok()?,
        };
        if content == self.content {
            return None;
        }
        self.content = content;
        serde_json::from_slice(&self.content).ok()
    }
}
