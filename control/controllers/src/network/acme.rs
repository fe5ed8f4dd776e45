//! Collects the certificates that a namespace's Ingresses and Gateways request from the ACME CA,
//! with the annotation `caravel.io/acme`. It also finds the namespaces that own a host, because
//! only they may get a certificate for it. The crate in `control/acme` orders the certificates.
//!
//! [`IngressRoutes`] is the routing table of all Ingresses that the built-in proxy serves.

use std::sync::Arc;

use caravel_api::{KeyRange, Kind as _};
use caravel_ingress_rules::acme::{ANNOTATION, Frontend};
use caravel_ingress_rules::claims::{Claim, Rank};
use caravel_store::{Entry, Index};
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::Ingress;

use super::acme_request::{Requester, Unreachable};
use super::gateway;
use super::ingress_routes::IngressRoutes;
use crate::cluster::{Cluster, decoded};
use crate::engine::writes::action::{name_of, reference};

/// The datastore key ranges of all Ingresses and all Gateways. They can be watched even before the
/// Gateway CRD exists.
pub fn ranges() -> [KeyRange; 2] {
    [
        Ingress::resource_type().prefix(None),
        gateway::acme::range(),
    ]
}

/// Whether the object's JSON contains the name `caravel.io/acme`. The JSON is not decoded, so this
/// is also true for an object that merely quotes the name.
pub fn may_request(entry: &Entry) -> bool {
    str::from_utf8(&entry.json).is_ok_and(|json| json.contains(ANNOTATION))
}

/// Indexes an object that may have the annotation by its namespace.
fn index_keys(entry: &Arc<Entry>) -> Vec<String> {
    Vec::from_iter(may_request(entry).then(|| entry.meta.namespace.clone()))
}

/// The Ingresses and Gateways of a namespace that request certificates. A terminating namespace has
/// none, because it could not store a certificate.
pub fn requesters(cluster: &Cluster, namespace: &str) -> Vec<Requester> {
    static ANNOTATED: Index<Ingress> = Index::of_entry(index_keys);
    let stored_namespace = cluster.entry(&Namespace::resource_type().key("", namespace));
    if stored_namespace.is_some_and(|entry| entry.meta.is_terminating()) {
        return Vec::new();
    }
    let ingresses = decoded(cluster.lookup(&ANNOTATED, Some(namespace), namespace));
    let mut all = Vec::from_iter(ingresses.filter_map(|ingress| of_ingress(cluster, &ingress)));
    all.extend(gateway::acme::requesters(cluster, &index_keys, namespace));
    all
}

/// The namespace whose Ingresses receive the requests for a host.
pub fn ingress_owner(cluster: &Cluster, host: &str) -> Option<String> {
    let routes = cluster.view::<IngressRoutes>();
    routes.0.namespace_of(host).map(str::to_owned)
}

/// Returns the namespaces that own a host through the Gateway API, if any. They are the namespace
/// of the Gateway or route that owns the host, and for a route also those of its Gateways.
///
/// ```text
/// revision 10   a route in shop, attached to a Gateway in infra, names a.test
/// revision 20   an Ingress in blog names a.test
///               -> the owners are infra and shop. In the other order, there are none.
/// ```
pub fn gateway_owners(cluster: &Cluster, host: &str) -> Vec<String> {
    let routes = cluster.view::<IngressRoutes>();
    let ingress_namespace = routes.0.namespace_of(host);
    // The rank says when the Ingresses first named the host, usually as a revision.
    let ingress_rank =
        ingress_namespace.and_then(|namespace| routes.0.inherited(namespace, Claim::Host(host)));
    // A Gateway or route can own the host in two ways. Each way yields a revision and the owning
    // namespaces, and the lower revision wins. The first way is to have named the host before any
    // other Gateway, route or Ingress.
    let first_to_name = gateway::claims::earliest_claim(cluster, host)
        .filter(|(revision, _)| ingress_rank.is_none_or(|rank| Rank::Revision(*revision) < rank));
    // The second way is to receive the host's requests on the nodes' ports 80 and 443, which
    // Gateways can share with the Ingresses. A wildcard hostname is enough for that.
    let serving = gateway::claims::serving_claim_on_shared_ports(cluster, &routes.0, host);
    let earliest = [first_to_name, serving].into_iter().flatten().min();
    earliest.map(|(_, owners)| owners).unwrap_or_default()
}

fn of_ingress(cluster: &Cluster, ingress: &Ingress) -> Option<Requester> {
    let annotations = ingress.metadata.annotations.as_ref()?;
    let mut requester = Requester::new(reference(ingress), annotations)?;
    requester.is_served = cluster
        .view::<IngressRoutes>()
        .0
        .get(&name_of(ingress))
        .is_some();
    let status = ingress.status.as_ref();
    let addresses = status.and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    // The frontend is the proxy that responds to the ACME challenges, which arrive on port 80. If a
    // Gateway uses the nodes' port 80 without sharing it, they cannot reach the Ingress proxy.
    requester.frontend = match addresses {
        _ if gateway::acme::has_port_alone(cluster) => Err(Unreachable(gateway::acme::NOT_SHARED)),
        Some(addresses) if !addresses.is_empty() => Ok(Frontend::Ingress),
        _ => Err(Unreachable("the Ingress has no address")),
    };
    let entries = ingress.spec.iter().flat_map(|spec| &spec.tls).flatten();
    for (index, tls) in entries.enumerate() {
        let hosts = tls.hosts.as_deref().unwrap_or_default();
        match &tls.secret_name {
            Some(secret) if !hosts.is_empty() => {
                requester.secrets.push((secret.clone(), hosts.to_vec()));
            }
            _ => requester.report(format!("spec.tls[{index}] needs hosts and a secretName")),
        }
    }
    if requester.secrets.is_empty() && requester.problems.is_empty() {
        requester.report("add an entry with hosts and a secretName to spec.tls".to_owned());
    }
    Some(requester)
}
