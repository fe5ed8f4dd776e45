//! Serves the CRI socket, for `crictl` and for monitoring agents that watch containers.
//! See docs/operate/add-ons.md.
//!
//! The server reports what the node runs, and never creates or deletes a pod or a container.
//! Without clients, it costs one idle task.

mod events;
mod images;
mod inventory;
mod listener;
mod service;
mod stats;
mod streams;

use std::path::PathBuf;
use std::sync::Arc;

use caravel_cri::events::Feed;
use caravel_image_peers::ImagePeers;
use caravel_images::ImageStore;
use caravel_node_state::events::Events;
use caravel_node_state::health::Health;
use caravel_node_state::pods::Pods;
use caravel_runtime::Runtime;
use caravel_supervisor::Component;
use tokio::sync::watch;

use crate::config::cri_socket::CriSocket;
use crate::pressure::image_collection::ImageCollector;

pub(crate) struct CriServer {
    pub socket: CriSocket,
    pub run_dir: PathBuf,
    pub data_dir: PathBuf,
    pub pod_logs: PathBuf,
    pub cgroup_parent: String,
    pub runtime: Arc<dyn Runtime>,
    /// The runtime's container events, for `GetContainerEvents`.
    pub transitions: Feed,
    pub images: ImageStore,
    /// The other nodes from which image layers can be fetched.
    pub image_peers: Arc<ImagePeers>,
    pub collector: ImageCollector,
    pub pods: Pods,
    pub health: watch::Sender<Health>,
    pub events: Events,
}

impl CriServer {
    /// Returns the server as a supervised task. The task is *auxiliary*: if it fails, the node
    /// stays Ready, because pods do not need the socket.
    pub fn component(self) -> Component {
        Component::restarting("cri", Arc::new(self), listener::serve).auxiliary()
    }
}
