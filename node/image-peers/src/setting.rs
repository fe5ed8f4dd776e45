//! Applies the setting `embedded-registry`, which lets nodes get images from each other. The
//! feature is on if this node's configuration or the control plane's configuration enables it.
//!
//! Until the control plane's value is known, the node keeps the value that is saved in its image
//! store.

use std::sync::Arc;

use caravel_net::node::EMBEDDED_REGISTRY;
use caravel_node_state::annotations::Annotations;
use caravel_supervisor::Component;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::Notify;

use crate::ImagePeers;

/// Reads the control plane's setting from an annotation of the default ServiceCIDR, which every
/// node watches anyway. Then publishes whether the feature is on for this node, in an annotation of
/// its Node object that other nodes read.
#[derive(Clone)]
pub struct SettingSync {
    /// This node's side of the image sharing, which the setting switches on or off.
    pub peers: Arc<ImagePeers>,
    pub service_cidrs: Store<ServiceCIDR>,
    /// The notification that a ServiceCIDR has changed.
    pub changed: Arc<Notify>,
    /// The annotations of this node's Node object.
    pub annotations: Annotations,
}

impl SettingSync {
    /// Returns the supervised task. It is *auxiliary*: its health does not affect the node's
    /// readiness.
    pub fn component(self) -> Component {
        Component::restarting("embedded-registry", self, Self::run).auxiliary()
    }

    async fn run(self) {
        loop {
            if let Some(default) = self.service_cidrs.get(&ObjectRef::new("kubernetes")) {
                let annotations = default.metadata.annotations.as_ref();
                let is_on_for_cluster =
                    annotations.is_some_and(|all| all.contains_key(EMBEDDED_REGISTRY));
                caravel_host::blocking(|| self.peers.apply_cluster_setting(is_on_for_cluster));
            }
            let value = self.peers.is_on().then(|| "true".to_owned());
            self.annotations.set(EMBEDDED_REGISTRY, value);
            self.changed.notified().await;
        }
    }
}
