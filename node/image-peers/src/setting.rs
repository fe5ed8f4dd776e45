//! Applies `embedded-registry`, which is on if this node's configuration or the servers' enables it.
//!
//! Until the servers' value is known, the node keeps the one that its image store remembers.

use std::sync::Arc;

use caravel_net::node::EMBEDDED_REGISTRY;
use caravel_node_state::annotations::Annotations;
use caravel_supervisor::Component;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::Notify;

use crate::ImagePeers;

/// Reads the servers' setting from the default ServiceCIDR, and publishes the result in an annotation of the Node.
#[derive(Clone)]
pub struct SettingSync {
    pub peers: Arc<ImagePeers>,
    pub service_cidrs: Store<ServiceCIDR>,
    /// Is notified when a ServiceCIDR changes.
    pub changed: Arc<Notify>,
    pub annotations: Annotations,
}

impl SettingSync {
    pub fn component(self) -> Component {
        Component::restarting("embedded-registry", self, Self::run).auxiliary()
    }

    async fn run(self) {
        loop {
            if let Some(default) = self.service_cidrs.get(&ObjectRef::new("kubernetes")) {
                let annotations = default.metadata.annotations.as_ref();
                let is_on = annotations.is_some_and(|all| all.contains_key(EMBEDDED_REGISTRY));
                caravel_host::blocking(|| self.peers.switch(is_on));
            }
            let value = self.peers.is_on().then(|| "true".to_owned());
            self.annotations.set(EMBEDDED_REGISTRY, value);
            self.changed.notified().await;
        }
    }
}
