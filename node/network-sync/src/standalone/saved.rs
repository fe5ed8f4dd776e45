//! Saves the pod CIDRs, and the names of the namespaces with NetworkPolicies, so that static pods
//! get a network when the node starts without an API server (ADR 53).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_host::blocking;
use caravel_net::Cidrs;
use caravel_node_state::record;
use caravel_supervisor::busy;
use serde::{Deserialize, Serialize};

use crate::policies::Policies;
use crate::shared::bridge::OpenedNetwork;

const FILE: &str = "pod-network.json";
/// The minimum time between two saves. It limits the rate at which tenants can make the node write
/// the file.
const SAVE_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
#[error("{FILE}: {0}")]
pub(crate) struct InvalidCidrs(caravel_net::CidrsError);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SavedNetwork {
    pod_cidrs: String,
    /// Pods in these namespaces wait for an API server, because the policies themselves are not
    /// saved.
    namespaces_with_policies: BTreeSet<String>,
}

impl SavedNetwork {
    /// Returns `None` if the file is missing or damaged.
    pub fn load(data_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).ok()?).ok()
    }

    pub fn allows(&self, namespace: &str) -> bool {
        !self.namespaces_with_policies.contains(namespace)
    }

    pub(crate) fn pod_cidrs(&self) -> Result<Cidrs, InvalidCidrs> {
        self.pod_cidrs.parse().map_err(InvalidCidrs)
    }

    fn save(&self, data_dir: &Path) -> std::io::Result<()> {
        let path = data_dir.join(FILE);
        // If the write fails, remove the file. An outdated file could let a pod start without its
        // NetworkPolicies.
        record::replace(&path, &serde_json::to_vec(self)?)
            .inspect_err(|_| drop(std::fs::remove_file(&path)))
    }
}

#[derive(Clone)]
pub(crate) struct Saver {
    pub data_dir: PathBuf,
    pub network: OpenedNetwork,
    pub policies: Policies,
}

impl Saver {
    pub async fn run(self) {
        let mut saved = blocking(|| SavedNetwork::load(&self.data_dir));
        // This channel is notified after each change of the pod CIDR or the policies, and every
        // minute.
        let mut changes = self.policies.in_force.subscribe();
        loop {
            // The supervisor reports a stall if this guard is held for too long.
            let stall_guard = busy();
            blocking(|| self.save_if_changed(&mut saved));
            drop(stall_guard);
            tokio::time::sleep(SAVE_EVERY).await;
            let _ = changes.changed().await;
        }
    }

    /// Saves the current state unless it equals `saved`, the content of the file, and updates
    /// `saved`.
    fn save_if_changed(&self, saved: &mut Option<SavedNetwork>) {
        let Some(current) = self.observe() else {
            return;
        };
        if saved.as_ref() == Some(&current) {
            return;
        }
        match current.save(&self.data_dir) {
            Ok(()) => *saved = Some(current),
            Err(error) => {
                tracing::warn!(%error, "{FILE} is not saved: without a server, only static pods with hostNetwork will start");
                *saved = None;
            }
        }
    }

    /// Returns the current state, or `None` until both the pod CIDRs and the policies are known.
    fn observe(&self) -> Option<SavedNetwork> {
        let pod_cidrs = self.network.borrow().as_ref()?.ranges().to_string();
        let objects = self.policies.received.lock().objects.clone()?;
        let namespaces = objects
            .policies
            .keys()
            .filter_map(|key| key.split_once('/'))
            .map(|(namespace, _name)| namespace.to_owned());
        Some(SavedNetwork {
            pod_cidrs,
            namespaces_with_policies: namespaces.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_of_an_earlier_release_is_read() {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/upgrade/standalone");
        let saved = SavedNetwork::load(&fixture).unwrap();
        assert_eq!(saved.pod_cidrs().unwrap().to_string(), saved.pod_cidrs);
        assert!(saved.allows("default") && !saved.allows("isolated"));
    }
}
