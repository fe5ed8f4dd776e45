//! What Ingresses of the built-in class mean: which backend serves a request, with which certificate and limits.
//!
//! Pure. The nodes' proxies route by it and the leader reports its problems, so both agree on who owns a host.

pub mod certificate;
pub mod feed;
mod options;
mod table;
pub mod traffic;

pub use options::Options;
pub use table::{Backend, Claim, MAX_SECRETS, MAX_SECRETS_OF_NAMESPACE, Port, Problem, Table};

use caravel_api::storage::annotation;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

pub const CLASS: &str = "caravel";
pub const CONTROLLER: &str = "caravel.io/ingress";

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

/// The Secrets, in its own namespace, that hold an Ingress's certificates.
pub fn secret_names(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let tls = ingress
        .spec
        .iter()
        .flat_map(|spec| spec.tls.iter().flatten());
    tls.filter_map(|tls| tls.secret_name.as_deref())
        .filter(|name| !name.is_empty())
}
