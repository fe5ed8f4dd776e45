//! The built-in IngressClass, and which Ingresses belong to it.

use caravel_api::Selector;
use caravel_api::storage::annotation;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

pub const CLASS: &str = "caravel";
pub const CONTROLLER: &str = "caravel.io/ingress";
/// On the class: the servers' `--ingress-node-selector`, which the leader publishes there.
pub const NODE_SELECTOR: &str = "ingress.caravel.io/node-selector";

/// Whether an Ingress names the built-in class, by its field or by the older annotation.
pub fn is_ours(ingress: &Ingress) -> bool {
    let spec = ingress.spec.as_ref();
    let class = spec.and_then(|spec| spec.ingress_class_name.as_deref());
    class.or(annotation(&ingress.metadata, "kubernetes.io/ingress.class")) == Some(CLASS)
}

/// Whether this is the built-in class. Without it, nothing is served.
pub fn is_built_in(class: &IngressClass) -> bool {
    let spec = class.spec.as_ref();
    class.metadata.name.as_deref() == Some(CLASS)
        && spec.and_then(|spec| spec.controller.as_deref()) == Some(CONTROLLER)
}

/// The nodes that serve the class.
pub fn node_selector(class: &IngressClass) -> Selector {
    let text = annotation(&class.metadata, NODE_SELECTOR).unwrap_or_default();
    Selector::parse(text).unwrap_or_else(|_| Selector::nothing())
}
