//! Follows `embedded-registry`, which is on if this node's configuration or the servers' has it.
//!
//! Until the servers' value is known, the node keeps the one that its image store remembers.

use std::sync::Arc;

use caravel_net::node::EMBEDDED_REGISTRY;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::reflector::{ObjectRef, Store};
use tokio::sync::Notify;

use super::ImagePeers;

/// Never returns. `annotate` gets the value of the Node's annotation.
pub(crate) async fn follow(
    peers: Arc<ImagePeers>,
    ranges: Store<ServiceCIDR>,
    changed: Arc<Notify>,
    annotate: impl Fn(Option<String>),
) {
    loop {
        if let Some(default) = ranges.get(&ObjectRef::new("kubernetes")) {
            let annotations = default.metadata.annotations.as_ref();
            let is_on = annotations.is_some_and(|all| all.contains_key(EMBEDDED_REGISTRY));
            caravel_host::blocking(|| peers.switch(is_on));
        }
        annotate(peers.is_on().then(|| "true".to_owned()));
        changed.notified().await;
    }
}
