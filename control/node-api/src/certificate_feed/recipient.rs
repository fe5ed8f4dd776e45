//! Decides whether a node may receive the TLS keys of Ingresses.

use caravel_api::{ApiError, Kind, ObjectName, Selector};
use caravel_ingress_rules::{CLASS, is_built_in, node_selector};
use caravel_store::Snapshot;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::IngressClass;

pub(super) struct Recipient {
    node: String,
    /// This server's `--ingress-node-selector`.
    selector: Selector,
}

impl Recipient {
    pub(super) fn new(node: &str, selector: Selector) -> Self {
        let node = node.to_owned();
        Self { node, selector }
    }

    /// Checks that the node is registered and matches two node selectors: this server's own, and
    /// the one that the leader has published on the built-in IngressClass. The leader's selector is
    /// needed because this server may have been started without `--ingress-node-selector`.
    pub(super) fn check(&self, snapshot: &Snapshot) -> Result<(), ApiError> {
        let class = snapshot.get::<IngressClass>(&ObjectName::cluster(CLASS));
        let Some(class) = class.ok().flatten().filter(|class| is_built_in(class)) else {
            return Err(ApiError::not_found(IngressClass::resource_type(), CLASS));
        };
        let Some(node) = snapshot.entry(&Node::resource_type().key("", &self.node)) else {
            let why = "only registered nodes get the keys of Ingresses";
            return Err(ApiError::forbidden_because("", "nodes", &self.node, why));
        };
        for selector in [&self.selector, &node_selector(&class)] {
            if !selector.is_empty() && !selector.matches(&node.meta.labels) {
                let why = format!("only nodes that match {selector} get the keys of Ingresses");
                return Err(ApiError::forbidden_because("", "nodes", &self.node, why));
            }
        }
        Ok(())
    }
}
