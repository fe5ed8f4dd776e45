//! Shares the handle of the built-in pod network with the node's other components, once that
//! network has been set up. The handle is kept here so that it survives a restart of the loops that
//! configure the network.

use std::sync::Arc;

use caravel_network::{Attacher, PodNetwork};
use tokio::sync::watch;

/// The built-in network, for the code that attaches pods to it. The value is `None` until the node
/// has a pod CIDR. With `pod-network: cni`, it is always `None`.
pub type OpenedNetwork = watch::Receiver<Option<Arc<dyn Attacher>>>;

/// The same network, for the components that configure and probe it.
pub(crate) type PodNetworkWatch = watch::Receiver<Option<Arc<PodNetwork>>>;

/// Publishes the network through both channels: [`PodNetworkWatch`] and [`OpenedNetwork`].
#[derive(Clone, Default)]
pub(crate) struct Bridge {
    kernel: watch::Sender<Option<Arc<PodNetwork>>>,
    for_pods: watch::Sender<Option<Arc<dyn Attacher>>>,
}

impl Bridge {
    pub fn get(&self) -> Option<Arc<PodNetwork>> {
        self.kernel.borrow().clone()
    }

    pub fn publish(&self, network: Arc<PodNetwork>) {
        self.kernel.send_replace(Some(network.clone()));
        self.publish_to_pods(network);
    }

    /// Publishes a network only to the code that attaches pods. A fake network is published this
    /// way, because it has no kernel state to configure.
    pub fn publish_to_pods(&self, network: Arc<dyn Attacher>) {
        self.for_pods.send_replace(Some(network));
    }

    pub fn subscribe(&self) -> PodNetworkWatch {
        self.kernel.subscribe()
    }

    pub fn for_pods(&self) -> OpenedNetwork {
        self.for_pods.subscribe()
    }
}
