//! The parts of a simulated node that outlive its daemon: fakes of the container runtime, images,
//! network and mounts, and a temporary directory as its disk.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use caravel_agent::{NetworkBackend, Platform};
use caravel_fencing::FakeEnforcer;
use caravel_images::FakeImages;
use caravel_network::{FakeNetwork, ipam};
use caravel_node_state::api::Connector;
use caravel_runtime::Runtime as _;
use caravel_runtime::fake::{Fake, Programs};
use caravel_volumes::FakeMounter;
use futures::FutureExt as _;

use super::hardware::Hardware;
use crate::story::Invariant;
use crate::workload::apps::BROKEN_IMAGE;
use crate::workload::database;

/// The directory of the file system that all nodes share, relative to a node's root.
const SHARED_DIR: &str = "../share";
const PULL_TIME: Duration = Duration::from_secs(2);

pub fn name(id: u64) -> String {
    format!("node-{id}")
}

pub struct Machine {
    pub runtime: Arc<Fake>,
    /// Some pods may run only while the node renews its Lease. The enforcer stops them when the
    /// Lease expires, even if the daemon is dead.
    pub enforcer: Arc<FakeEnforcer>,
    pub mounter: Arc<FakeMounter>,
    pub hardware: Arc<Hardware>,
    /// Whether its Node has ever been deleted.
    pub was_removed: bool,
    node: u64,
    root: PathBuf,
    images: Arc<FakeImages>,
    network: FakeNetwork,
}

impl Machine {
    /// Creates the node's disk in `parent`, next to the shared file system. `programs` simulates
    /// the containers' processes. `sabotage` adds a deliberate defect, to test that the simulation
    /// detects a violation of that invariant.
    pub fn new(
        node: u64,
        parent: &Path,
        programs: impl Programs + 'static,
        sabotage: Option<Invariant>,
    ) -> Self {
        let root = parent.join(name(node));
        for directory in ["data", "kubelet", "run", "log/pods", SHARED_DIR] {
            fs::create_dir_all(root.join(directory)).expect("the temporary directory is writable");
        }
        let runtime = Arc::new(Fake::new(programs));
        let mounter = Arc::new(FakeMounter::with_shares(root.join(SHARED_DIR)));
        // The defect for `Durability`: with an empty mount table, the enforcer cannot abort a
        // stopped pod's mounts, so the pod's queued writes still reach the storage.
        let enforcer_mounter = match sabotage {
            Some(Invariant::Durability) => Arc::default(),
            _ => mounter.clone(),
        };
        let enforcer = FakeEnforcer::new(
            root.join("run"),
            root.join("kubelet"),
            runtime.clone(),
            enforcer_mounter,
        );
        Self {
            runtime,
            enforcer: Arc::new(enforcer),
            hardware: Arc::new(Hardware::boot(node)),
            was_removed: false,
            node,
            root,
            images: Arc::new(FakeImages::new(PULL_TIME, |name| {
                !name.contains(BROKEN_IMAGE)
            })),
            network: FakeNetwork::default(),
            mounter,
        }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn platform(&self, connector: Arc<dyn Connector>) -> Platform {
        let network = self.network.clone();
        Platform {
            connector,
            runtime: self.runtime.clone(),
            enforcer: self.enforcer.clone(),
            images: self.images.clone(),
            network: NetworkBackend::Fake(Arc::new(move |config| {
                network.open(&config.state_dir, config.pod_cidr)
            })),
            mounter: self.mounter.clone(),
            machine: self.hardware.clone(),
            image_store: None,
            shims: None,
        }
    }

    /// Discards everything that is not on the disk.
    pub fn reboot(&mut self) {
        self.hardware = Arc::new(Hardware::boot(self.node));
        self.runtime.reboot();
        self.enforcer.reboot();
        self.images.reboot();
        self.network.reboot();
        let run = self.root.join("run");
        self.mounter
            .reboot()
            .and_then(|()| fs::remove_dir_all(&run))
            .and_then(|()| fs::create_dir(&run))
            .expect("the temporary directory is writable");
    }

    /// Describes everything that the node still holds for pods, so that a test can check for leaks.
    pub fn pod_resources(&self) -> Vec<String> {
        let containers = self
            .runtime
            .list()
            .now_or_never()
            .and_then(Result::ok)
            .expect("the fake responds at once");
        let sandboxes = self
            .runtime
            .sandboxes()
            .now_or_never()
            .and_then(Result::ok)
            .expect("the fake responds at once");
        let addresses = ipam::holders(&self.root.join("data/network"));
        let mut held = [self.entries("kubelet/pods"), self.entries("log/pods")].concat();
        held.extend(
            containers
                .iter()
                .map(|container| format!("a container of {}", container.spec.pod_uid)),
        );
        held.extend(
            sandboxes
                .iter()
                .map(|sandbox| format!("the sandbox of {}", sandbox.spec.pod_uid)),
        );
        held.extend(addresses.iter().map(|uid| format!("the address of {uid}")));
        held.extend(
            self.network
                .links()
                .keys()
                .map(|uid| format!("the link of {uid}")),
        );
        held.extend(
            self.mounter
                .mounts()
                .values()
                .map(|source| format!("a mount of {source}")),
        );
        held
    }

    /// Lists the directories of volumes, including those that await deletion in `.going`.
    ///
    /// A failed provisioning may leave an empty directory (docs/status.md). So a local directory
    /// counts only if it is in `pv_paths`, the set of paths that PersistentVolumes have had. A
    /// shared directory counts only if the simulated database application has written to it.
    pub fn volumes(&self, pv_paths: &BTreeSet<PathBuf>) -> Vec<String> {
        let mut volumes = self.entries("data/volumes");
        volumes.retain(|volume| pv_paths.contains(&self.root.join(volume)));
        let mut shared = self.entries(SHARED_DIR);
        shared.retain(|volume| self.root.join(volume).join(database::LOG).exists());
        [volumes, shared, self.entries("data/volumes/.going")].concat()
    }

    fn entries(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.root.join(directory))
            .into_iter()
            .flatten()
            .flatten();
        let names = entries.map(|entry| entry.file_name().display().to_string());
        names
            .filter(|name| !name.starts_with('.'))
            .map(|name| format!("{directory}/{name}"))
            .collect()
    }
}
