//! Reads a Gateway's request for ACME certificates, and opens port 80 for HTTP-01 challenges if the
//! Gateway has no listener there.
//!
//! Without an address pool, all LoadBalancer Services use the nodes' addresses, so they compete for
//! port 80 with each other and with the built-in Ingress proxy. A Gateway's Service has that port
//! either *exclusively*, or *shared*: the Ingress proxy then serves the Gateway as well.
//!
//! The Gateway's reconcile calls [`add_port_80_unless_taken`]. [`requesters`] lists the
//! certificates to order.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_api::{KeyRange, key};
use caravel_gateway::config::{self, Mode};
use caravel_ingress_rules::acme;
use caravel_net::balancer::exclusive_ports;
use caravel_store::{Entry, Index};
use k8s_openapi::api::core::v1::{ObjectReference, Service};
use serde::Deserialize as _;

use super::configs::PublishedConfigs;
use super::object::{GROUP, Kind, Object};
use super::service::{self, GatewayService};
use super::spec;
use crate::cluster::{Cluster, decoded};
use crate::engine::controller::ReconcileContext;
use crate::network::acme_request::{Requester, Unreachable};
use crate::network::ingress::our_ingresses;
use crate::network::shared_ports::{self, SharedPortClaims};

const HTTP: u16 = 80;
/// The reason why no challenge arrives while [`has_port_alone`] is true.
pub const NOT_SHARED: &str = "a Gateway has port 80 of the nodes, and does not share it yet";

/// An index of the Services that have port 80 on the nodes' addresses, exclusively or shared. All
/// are listed under one key, the empty string.
static WITH_NODES_PORT_80: Index<Service> = Index::new(|service| {
    let has_it = shared_ports::held(service).contains(&caravel_net::Port::tcp(HTTP));
    if has_it {
        vec![String::new()]
    } else {
        Vec::new()
    }
});

/// The store's key range of all Gateways.
pub fn range() -> KeyRange {
    KeyRange::prefix(&format!("{}{GROUP}/gateways/", key::ROOT))
}

/// Whether the Ingress proxy uses the nodes' port 80, for an Ingress or for a Gateway that shares
/// it.
fn ingress_proxy_has_port(cluster: &Cluster) -> bool {
    let serves_an_ingress = our_ingresses(cluster).next().is_some();
    serves_an_ingress || cluster.view::<SharedPortClaims>().0.is_in_use()
}

/// Whether a Gateway's Service has yet to switch the nodes' port 80 from exclusive to shared. Until
/// then, all traffic to that port goes to the Gateway, so no challenge reaches the Ingress proxy.
pub fn has_port_alone(cluster: &Cluster) -> bool {
    decoded::<Service, _>(cluster.lookup(&WITH_NODES_PORT_80, None, "")).any(|service| {
        shared_ports::may_share(&service)
            // The Service requests no specific load balancer address.
            && annotation(&service.metadata, service::REQUESTED).is_none()
            && exclusive_ports(&service).contains(&caravel_net::Port::tcp(HTTP))
    })
}

/// Adds port 80, without listeners, to the proxy configuration of a Gateway that requests
/// certificates. The port is not added if another Service or the Ingress proxy has it, because the
/// conflict would leave the Gateway's Service without any address.
///
/// Returns `true` if the port is needed but taken.
pub fn add_port_80_unless_taken(
    cluster: &Cluster,
    gateway: &Object<spec::Gateway>,
    gateway_service: &GatewayService<'_>,
    context: &ReconcileContext<'_>,
    config: &mut config::Gateway,
) -> bool {
    let is_requested =
        || read_requester(gateway).is_some_and(|requester| requester.refusal.is_none());
    if !context.settings.acme
        || config.ports.iter().any(|port| port.port == HTTP)
        || !is_requested()
    {
        return false;
    }
    let balancer = context.settings.load_balancer.as_ref();
    // The port can conflict only if the built-in load balancer has no pools, and therefore gives
    // every Service the nodes' addresses.
    let has_no_pools = balancer.is_some_and(|balancer| balancer.pools.is_empty());
    if has_no_pools && is_port_taken(cluster, gateway) {
        return true;
    }
    config.ports.push(config::Port {
        port: HTTP,
        node_port: gateway_service.node_port(HTTP).unwrap_or(0),
        ..config::Port::default()
    });
    false
}

/// Whether anything but the Gateway's own Service has port 80 of the nodes.
fn is_port_taken(cluster: &Cluster, gateway: &Object<spec::Gateway>) -> bool {
    match cluster.lookup(&WITH_NODES_PORT_80, None, "").next() {
        Some(owner) => owner.key.object() != service::name(&gateway.name()),
        None => ingress_proxy_has_port(cluster),
    }
}

/// Returns the certificate requests of a namespace's Gateways.
///
/// `index_keys` must index each Gateway that may have the annotation `caravel.io/acme` under the
/// Gateway's namespace.
pub fn requesters(
    cluster: &Cluster,
    index_keys: &(impl Fn(&Arc<Entry>) -> Vec<String> + Clone + Send + Sync + 'static),
    namespace: &str,
) -> Vec<Requester> {
    let Some(resource_type) = Kind::Gateway.resource_type(cluster) else {
        return Vec::new();
    };
    let configs = cluster.view::<PublishedConfigs>();
    let requester_of = |entry: &Arc<Entry>| {
        let gateway = Object::<spec::Gateway>::parse(entry)?;
        let mut requester = read_requester(&gateway)?;
        let name = gateway.name();
        requester.is_served = configs.gateways().any(|served| *served == name);
        requester.frontend = challenge_proxy(cluster, &gateway).map_err(Unreachable);
        add_listeners(&mut requester, &gateway);
        Some(requester)
    };
    let annotated = cluster.search(&resource_type, "acme", index_keys, namespace);
    annotated.filter_map(requester_of).collect()
}

/// Reads the request for certificates from the Gateway's annotations.
fn read_requester(gateway: &Object<spec::Gateway>) -> Option<Requester> {
    let annotations = BTreeMap::deserialize(&gateway.whole["metadata"]["annotations"]).ok()?;
    let object = ObjectReference {
        api_version: Some(format!("{GROUP}/v1")),
        kind: Some(Kind::Gateway.name().to_owned()),
        namespace: Some(gateway.meta.namespace.clone()),
        name: Some(gateway.meta.name.clone()),
        uid: Some(gateway.meta.uid.to_string()),
        ..ObjectReference::default()
    };
    Requester::new(object, &annotations)
}

/// Adds the Secret and hostname of each listener that terminates TLS, or reports what it lacks.
fn add_listeners(requester: &mut Requester, gateway: &Object<spec::Gateway>) {
    let terminates_tls =
        |listener: &&spec::Listener| matches!(listener.mode(), Some(Mode::Https | Mode::Terminate));
    let namespace = &gateway.meta.namespace;
    for listener in gateway.spec.listeners.iter().filter(terminates_tls) {
        let is_own_secret = |reference: &&spec::Reference| {
            reference.is("", "Secret") && reference.target(namespace).namespace == *namespace
        };
        match listener.tls.certificate_refs.first().filter(is_own_secret) {
            Some(secret) if !listener.hostname.is_empty() => {
                let hosts = vec![listener.hostname.clone()];
                requester.secrets.push((secret.name.clone(), hosts));
            }
            _ => requester.report(format!(
                "the listener {} needs a hostname, and a Secret of the Gateway's namespace as the first of tls.certificateRefs",
                listener.name
            )),
        }
    }
    if requester.secrets.is_empty() && requester.problems.is_empty() {
        requester.report("add an HTTPS listener with a hostname and a Secret".to_owned());
    }
}

/// Returns the proxy that receives the Gateway's HTTP-01 challenges, or the reason why none does.
fn challenge_proxy(
    cluster: &Cluster,
    gateway: &Object<spec::Gateway>,
) -> Result<acme::Frontend, &'static str> {
    let gateway_service = GatewayService::observe(cluster, gateway)
        .ok()
        .filter(|observed| !observed.addresses().is_empty())
        .ok_or("the Gateway has no address")?;
    let is_tls_on_port_80 = |listener: &spec::Listener| {
        listener.port == HTTP && listener.mode().is_some_and(|mode| mode != Mode::Http)
    };
    // A Service has exclusive ports only on the nodes' addresses, and not on a pool's address.
    let uses_node_addresses = || {
        let service = cluster.get::<Service>(&service::name(&gateway.name()));
        matches!(service, Ok(Some(service)) if !exclusive_ports(&service).is_empty())
    };
    if gateway.spec.listeners.iter().any(is_tls_on_port_80) {
        Err("HTTP-01 needs plain HTTP on port 80, where the Gateway has a TLS listener")
    } else if !gateway_service.shared_ports().is_empty() {
        // The Gateway shares a port with the Ingresses, so the Ingress proxy gets the challenges
        // once port 80 is shared too.
        if has_port_alone(cluster) {
            return Err(NOT_SHARED);
        }
        Ok(acme::Frontend::Ingress)
    } else if gateway_service.node_port(HTTP).is_some() {
        // The Gateway's own Service has port 80, for a listener or through
        // `add_port_80_unless_taken`.
        Ok(acme::Frontend::Gateway(gateway.meta.uid.to_string()))
    } else if uses_node_addresses() && ingress_proxy_has_port(cluster) {
        // The Gateway has no port 80, but the Ingress proxy listens there on the same addresses.
        Ok(acme::Frontend::Ingress)
    } else {
        Err(
            "HTTP-01 needs port 80 of the Gateway's address. If another Service has it, give the servers a --load-balancer-pool",
        )
    }
}
