//! The interfaces through which the node agent uses this machine and the API servers. A simulation
//! replaces them with fakes.

use std::sync::Arc;

use anyhow::Context as _;
use caravel_fencing::enforcer::{self, Enforcer};
use caravel_images::{ImageStore, Images, Registries, StoreError};
use caravel_network_sync::{ListInterfaces, Network, host_interfaces};
use caravel_node_state::api::Connector;
use caravel_node_state::machine::{LocalMachine, MachineInfo};
use caravel_runtime::{Runtime, Shims, ShimsConfig};
use caravel_supervisor::Component;
use caravel_volumes::{KernelMounter, Mounter};

use crate::config::NodeConfig;

pub struct Platform {
    /// Creates the API clients. The agent starts as soon as a client is created, whether or not an
    /// API server responds.
    pub connector: Arc<dyn Connector>,
    pub runtime: Arc<dyn Runtime>,
    /// Kills the *fenced* pods if the node cannot renew its Lease in time. Such pods have opted in
    /// to run only while the Lease is renewed.
    pub enforcer: Arc<dyn Enforcer>,
    pub images: Arc<dyn Images>,
    pub network: NetworkBackend,
    pub mounter: Arc<dyn Mounter>,
    pub machine: Arc<dyn MachineInfo>,
    /// The store behind `images`. Without it, no archive is imported and no image is shared with
    /// other nodes.
    pub image_store: Option<ImageStore>,
    /// The built-in runtime behind `runtime`, which runs each container under a shim process. The
    /// agent needs it directly to set limits on the parent cgroup of all pods. It is `None` in a
    /// simulation, which has no such cgroup.
    pub shims: Option<Arc<Shims>>,
}

/// Provides the machine's network interfaces and the pod network.
pub enum NetworkBackend {
    Kernel,
    /// A simulated network. A single task runs it, in place of the tasks that configure the kernel.
    /// The field is a function that opens the fake pod network.
    #[cfg(any(test, feature = "test-hooks"))]
    Fake(caravel_network_sync::fake::Open),
}

impl NetworkBackend {
    pub(crate) fn interfaces(&self) -> ListInterfaces {
        match self {
            Self::Kernel => host_interfaces,
            #[cfg(any(test, feature = "test-hooks"))]
            Self::Fake(_) => caravel_network_sync::fake::no_interfaces,
        }
    }

    /// Returns the task that runs the simulated network, or `None` on a real machine.
    pub(crate) fn fake(&self, network: &Network) -> Option<Component> {
        // `network` is in the tuple so that it is also used in a build without `Fake`.
        match (self, network) {
            (Self::Kernel, _) => None,
            #[cfg(any(test, feature = "test-hooks"))]
            (Self::Fake(open), network) => Some(network.fake(open.clone())),
        }
    }
}

impl Platform {
    /// Opens this machine's container runtime and image store.
    pub(crate) async fn local(config: &NodeConfig) -> anyhow::Result<Self> {
        caravel_client::connect::install_crypto();
        for directory in ["/".as_ref(), config.kubelet_dir.as_path()] {
            if let Err(error) = caravel_runtime::share_mount(directory) {
                tracing::warn!(%error, directory = %directory.display(), "mounts do not propagate");
            }
        }
        let shims = Shims::open(ShimsConfig {
            program: config.program.clone(),
            run: config.run_dir.clone(),
            data: config.data_dir.clone(),
            cgroup_parent: config.cgroup_parent.clone(),
        })
        .await
        .context("open the container runtime")?;
        let image_store = open_images(config).await?;
        Ok(Self {
            connector: Arc::new(config.client.clone()),
            runtime: shims.clone(),
            // `Pair` runs two enforcer processes, so that one of them can fail.
            enforcer: Arc::new(enforcer::Pair {
                program: config.program.clone(),
                node: enforcer::Node {
                    run_dir: config.run_dir.clone(),
                    kubelet_dir: config.kubelet_dir.clone(),
                    cgroup_parent: config.cgroup_parent.clone(),
                },
                settings: config.fencing.clone(),
            }),
            images: Arc::new(image_store.clone()),
            network: NetworkBackend::Kernel,
            mounter: Arc::new(KernelMounter),
            machine: Arc::new(LocalMachine),
            image_store: Some(image_store),
            shims: Some(shims),
        })
    }
}

async fn open_images(config: &NodeConfig) -> anyhow::Result<ImageStore> {
    let registries = Registries::load_or_last_valid(&config.registries, &config.data_dir)?;
    let data_dir = config.data_dir.clone();
    let settings = config.image_settings.clone();
    let is_sharing = config.embedded_registry;
    let open = move || {
        let images = ImageStore::of_node(&data_dir, registries, settings)?;
        // Enable sharing before any archive is imported.
        if is_sharing {
            caravel_image_peers::store_setting(&images, true);
        }
        Ok::<_, StoreError>(images)
    };
    caravel_host::spawn_blocking(open)
        .await
        .context("open the image store")
}
