//! Reads a Gateway's request for ACME certificates, and opens port 80 for HTTP-01 challenges if the
//! Gateway has no listener there.
//!
//! A Gateway's Service of type LoadBalancer gets an address from a pool if there is one. Otherwise
//! it uses the nodes' addresses, where only one Service can have port 80. The built-in Ingress
//! proxy needs that port too. One Gateway can *share* it with the Ingresses, and the Ingress proxy
//! then serves both.

use std::collections::BTreeMap;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_api::{KeyRange, key};
use caravel_gateway::config::{self, Mode};
use caravel_ingress_rules::acme;
use caravel_net::balancer::granted_ports;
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
use crate::network::ingress::built_in;
use crate::network::shared_ports::{self, SharedPortClaims};

const HTTP: u16 = 80;
pub const NOT_SHARED: &str = "a Gateway has port 80 of the nodes, and does not share it yet";

/// An index of the Services that have port 80 on the nodes' addresses. All are listed under one
/// key, the empty string.
static WITH_NODES_PORT_80: Index<Service> = Index::new(|service| {
    let has_it = shared_ports::held(service).contains(&caravel_net::Port::tcp(HTTP));
    Vec::from_iter(has_it.then(String::new))
});

/// The store's key range of all Gateways.
pub fn range() -> KeyRange {
    KeyRange::prefix(&format!("{}{GROUP}/gateways/", key::ROOT))
}

/// Whether the Ingress proxy uses the nodes' port 80, for an Ingress or for a Gateway that shares
/// it.
fn proxy_has_port(cluster: &Cluster) -> bool {
    // `built_in` lists the Ingresses that the proxy serves.
    built_in(cluster).next().is_some() || cluster.view::<SharedPortClaims>().0.is_in_use()
}

/// Whether a Gateway's Service is eligible to share the nodes' port 80, but has not switched to
/// sharing yet. Until it switches, all traffic to that port goes to the Gateway, so no challenge
/// reaches the Ingress proxy.
pub fn has_port_alone(cluster: &Cluster) -> bool {
    decoded::<Service, _>(cluster.lookup(&WITH_NODES_PORT_80, None, "")).any(|service| {
        shared_ports::may_share(&service)
            // The Service requests no specific load balancer address.
            && annotation(&service.metadata, service::REQUESTED).is_none()
            && granted_ports(&service).contains(&caravel_net::Port::tcp(HTTP))
    })
}

/// Adds port 80, without listeners, to the proxy configuration of a Gateway that requests
/// certificates. The port is not added if another Service or the Ingress proxy has it, because the
/// conflict would leave the Gateway's Service without any address.
///
/// Returns `true` if the port is needed but taken.
pub fn open_port(
    cluster: &Cluster,
    gateway: &Object<spec::Gateway>,
    gateway_service: &GatewayService<'_>,
    context: &ReconcileContext<'_>,
    config: &mut config::Gateway,
) -> bool {
    let is_requested = || requester(gateway).is_some_and(|requester| requester.refusal.is_none());
    if !context.settings.acme
        || config.ports.iter().any(|port| port.port == HTTP)
        || !is_requested()
    {
        return false;
    }
    let balancer = context.settings.load_balancer.as_ref();
    // The port can conflict only if the built-in load balancer uses the nodes' addresses.
    let is_free = balancer.is_none_or(|balancer| !balancer.pools.is_empty())
        || match cluster.lookup(&WITH_NODES_PORT_80, None, "").next() {
            Some(service_with_port) => {
                service_with_port.key.object() == service::name(&gateway.name())
            }
            None => !proxy_has_port(cluster),
        };
    if is_free {
        config.ports.push(config::Port {
            port: HTTP,
            node_port: gateway_service.node_port(HTTP).unwrap_or(0),
            ..config::Port::default()
        });
    }
    !is_free
}

/// Returns the certificate requests of a namespace's Gateways.
///
/// The Gateways are found through an index, whose keys `index_keys` computes. If a Gateway may have
/// the annotation `caravel.io/acme`, its key is its namespace. Other Gateways have no key.
pub fn requesters(
    cluster: &Cluster,
    index_keys: &(impl Fn(&Arc<Entry>) -> Vec<String> + Clone + Send + Sync + 'static),
    namespace: &str,
) -> Vec<Requester> {
    let Some(resource_type) = Kind::Gateway.resource_type(cluster) else {
        return Vec::new();
    };
    let configs = cluster.view::<PublishedConfigs>();
    let observe = |entry: &Arc<Entry>| {
        let gateway = Object::<spec::Gateway>::parse(entry)?;
        let (mut requester, name) = (requester(&gateway)?, gateway.name());
        requester.is_served = configs.gateways().any(|served| *served == name);
        requester.frontend = challenge_proxy(cluster, &gateway).map_err(Unreachable);
        add_listeners(&mut requester, &gateway);
        Some(requester)
    };
    let annotated = cluster.search(&resource_type, "acme", index_keys, namespace);
    annotated.filter_map(observe).collect()
}

fn requester(gateway: &Object<spec::Gateway>) -> Option<Requester> {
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
    let observed = GatewayService::observe(cluster, gateway).ok();
    let observed = observed.filter(|observed| !observed.addresses().is_empty());
    let observed = observed.ok_or("the Gateway has no address")?;
    let is_tls = |listener: &spec::Listener| {
        listener.port == HTTP && listener.mode().is_some_and(|mode| mode != Mode::Http)
    };
    let is_on_nodes = || {
        let service = cluster.get::<Service>(&service::name(&gateway.name()));
        matches!(service, Ok(Some(service)) if !granted_ports(&service).is_empty())
    };
    if gateway.spec.listeners.iter().any(is_tls) {
        Err("HTTP-01 needs plain HTTP on port 80, where the Gateway has a TLS listener")
    } else if !observed.shared_ports().is_empty() {
        if has_port_alone(cluster) {
            return Err(NOT_SHARED);
        }
        Ok(acme::Frontend::Ingress)
    } else if observed.node_port(HTTP).is_some() {
        Ok(acme::Frontend::Gateway(gateway.meta.uid.to_string()))
    } else if is_on_nodes() && proxy_has_port(cluster) {
        Ok(acme::Frontend::Ingress)
    } else {
        Err(
            "HTTP-01 needs port 80 of the Gateway's address. If another Service has it, give the servers a --load-balancer-pool",
        )
    }
}
