//! The `tls` entries of an Ingress.

use std::collections::BTreeMap;

use k8s_openapi::api::networking::v1::{Ingress, IngressSpec};

/// The names of the Secrets that hold an Ingress's certificates. They are in the Ingress's
/// namespace.
pub fn secret_names(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let tls = ingress
        .spec
        .iter()
        .flat_map(|spec| spec.tls.iter().flatten());
    tls.filter_map(|tls| tls.secret_name.as_deref())
        .filter(|name| !name.is_empty())
}

/// Maps each host under `tls` to the Secret of the first entry that lists the host. An entry
/// without hosts is stored under the empty string.
pub(crate) fn certificates(spec: &IngressSpec) -> BTreeMap<&str, &str> {
    let mut secrets = BTreeMap::new();
    for tls in spec.tls.iter().flatten() {
        let Some(secret) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else {
            continue;
        };
        let hosts = tls.hosts.as_deref().unwrap_or_default();
        let no_host = hosts.is_empty().then_some("");
        for host in hosts.iter().map(String::as_str).chain(no_host) {
            secrets.entry(host).or_insert(secret);
        }
    }
    secrets
}
