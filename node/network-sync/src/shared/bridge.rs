//! Publishes the built-in pod network once it is open. It stays open when the loops that configure
//! it restart.

use std::sync::Arc;

use caravel_network::{Attacher, PodNetwork};
use tokio::sync::watch;

/// The built-in network as pods use it. It is `None` until the node has a pod CIDR, and with `pod-network: cni`.
pub type OpenedNetwork = watch::Receiver<Option<Arc<dyn Attacher>>>;

/// The same network, for the components that configure and probe it.
pub(crate) type KernelNetwork = watch::Receiver<Option<Arc<PodNetwork>>>;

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

    /// Publishes a network only to the pods. A fake network is published this way.
    pub fn publish_to_pods(&self, network: Arc<dyn Attacher>) {
        self.for_pods.send_replace(Some(network));
    }

    pub fn subscribe(&self) -> KernelNetwork {
        self.kernel.subscribe()
    }

    pub fn for_pods(&self) -> OpenedNetwork {
        self.for_pods.subscribe()
    }
}
