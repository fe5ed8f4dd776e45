//! What Ingresses of the built-in class mean: which backend serves a request, with which certificate and limits.
//!
//! Pure. The nodes' proxies route by it and the leader reports its problems, so both agree on who owns a host.

pub mod certificate;
pub mod claims;
pub mod feed;
mod options;
mod rules;
mod secrets;
mod table;
pub mod traffic;

pub use options::Options;
pub use rules::{Backend, Port, Problem, Rules};
pub use secrets::{MAX_SECRETS, MAX_SECRETS_OF_NAMESPACE, SecretNames};
pub use table::Table;

use std::collections::BTreeMap;

use caravel_api::storage::annotation;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass, IngressSpec};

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

/// The first Secret for each host under `tls`. The empty host stands for an entry without hosts.
fn certificates(spec: &IngressSpec) -> BTreeMap<&str, &str> {
    let mut secrets = BTreeMap::new();
    for tls in spec.tls.iter().flatten() {
        let Some(secret) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else {
            continue;
        };
        let hosts = tls.hosts.as_deref().unwrap_or_default();
        let all = hosts.is_empty().then_some(rules::ANY);
        for host in hosts.iter().map(String::as_str).chain(all) {
            secrets.entry(host).or_insert(secret);
        }
    }
    secrets
}
