//! Maintains the Service of type LoadBalancer that gives all Ingresses of the built-in class one
//! address with failover. The Service exists only if the IngressClass requests it.

use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_api::storage::annotation;
use caravel_net::balancer;
use caravel_store::Undecodable;
use k8s_openapi::api::core::v1::{Service, ServicePort};

use super::discovery::proxy_endpoints::Proxies;
use crate::cluster::Cluster;
use crate::engine::writes::action::Action;

const MANAGER: &str = "ingress.caravel.io";
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
/// The annotation with which a Service requests particular load balancer addresses.
const REQUESTED: &str = "caravel.io/load-balancer-ips";

pub fn name() -> ObjectName {
    ObjectName::new("kube-system", "caravel-ingress")
}

/// Whether this is the Service that the controller created. Another Service with the same name is left alone.
pub fn is_own(service: &Service) -> bool {
    let mut labels = service.metadata.labels.iter().flatten();
    crate::engine::writes::action::name_of(service) == name()
        && labels.any(|(key, value)| key == MANAGED_BY && value == MANAGER)
}

fn stored_service(cluster: &Cluster) -> Option<Arc<Service>> {
    cluster.get::<Service>(&name()).ok().flatten()
}

/// The Service's addresses. There are none while it is missing or pending.
pub fn assigned(cluster: &Cluster) -> Vec<IpAddr> {
    match stored_service(cluster) {
        Some(service) if is_own(&service) => Vec::from_iter(balancer::addresses(&service)),
        _ => Vec::new(),
    }
}

/// Creates or updates the Service, or deletes it if `requested` is `None`. An empty `requested`
/// means any address. `nodes` has the name and the addresses of each node that runs the
/// Ingress proxy.
pub fn reconcile(
    cluster: &Cluster,
    requested: Option<&[IpAddr]>,
    nodes: Vec<(&str, &[IpAddr])>,
) -> Result<Vec<Action>, Undecodable> {
    Ok(match (stored_service(cluster), requested) {
        (Some(stored), _) if !is_own(&stored) || stored.metadata.deletion_timestamp.is_some() => {
            Vec::new()
        }
        (None, None) => Vec::new(),
        (Some(stored), None) => vec![Action::delete(&*stored)],
        (None, Some(requested)) => {
            vec![Action::create(&with_requested_addresses(
                new_service(),
                requested,
            ))]
        }
        (Some(stored), Some(requested)) => {
            // The Service has no selector. Its EndpointSlices are written here, and list the nodes.
            let proxies = Proxies {
                manager: MANAGER,
                // The proxy listens on the Service's own ports, 80 and 443.
                port: |service_port| Some(service_port.port),
                nodes,
            };
            let mut actions = proxies.slices(cluster, &stored)?;
            let wanted = with_requested_addresses((*stored).clone(), requested);
            if annotation(&wanted.metadata, REQUESTED) != annotation(&stored.metadata, REQUESTED) {
                actions.push(Action::update(&wanted));
            }
            actions
        }
    })
}

fn with_requested_addresses(mut service: Service, addresses: &[IpAddr]) -> Service {
    let annotations = service.metadata.annotations.get_or_insert_default();
    annotations.remove(REQUESTED);
    if !addresses.is_empty() {
        let addresses = Vec::from_iter(addresses.iter().map(IpAddr::to_string));
        annotations.insert(REQUESTED.to_owned(), addresses.join(","));
    }
    service
}

fn new_service() -> Service {
    let mut service = Service::default();
    let service_name = name();
    service.metadata.namespace = Some(service_name.namespace);
    service.metadata.name = Some(service_name.name);
    service.metadata.labels = Some([(MANAGED_BY.to_owned(), MANAGER.to_owned())].into());
    let spec = service.spec.get_or_insert_default();
    spec.type_ = Some("LoadBalancer".to_owned());
    spec.external_traffic_policy = Some("Local".to_owned());
    spec.allocate_load_balancer_node_ports = Some(false);
    spec.ip_family_policy = Some("PreferDualStack".to_owned());
    let ports = [("http", 80), ("https", 443)].map(|(port_name, port)| ServicePort {
        name: Some(port_name.to_owned()),
        port,
        ..ServicePort::default()
    });
    spec.ports = Some(ports.into());
    service
}
