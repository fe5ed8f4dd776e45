//! The input ([`Request`]) and the result ([`Outcome`]) of the load balancer's decision for one
//! Service.
//!
//! The built-in Ingress proxy uses ports 80 and 443, on the nodes' addresses or on an address from
//! the load balancer's address pool. A Gateway's Service can *share* those ports, and the proxy
//! then serves both the Gateway and the Ingresses on them.

use crate::cluster::Cluster;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_net::balancer::{self, Mode};
use caravel_net::external::INGRESS_PORTS;
use caravel_net::{Family, Port};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::engine::writes::action::name_of;
use crate::network::discovery::service_slices;
use crate::network::{ingress_address, shared_ports};

/// The annotations that request one address, or one for each IP family. The annotations of other
/// load balancers work too, since Helm charts use them.
const ANNOTATIONS: [&str; 4] = [
    "caravel.io/load-balancer-ips",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
    "kube-vip.io/loadbalancerIPs",
];

pub(super) struct Request {
    pub service: Arc<Service>,
    pub families: Vec<Family>,
    pub ports: BTreeSet<Port>,
    /// The addresses that the Service requests, or the reason why they are invalid.
    pub requested: Result<Vec<IpAddr>, String>,
    /// With the traffic policy `Local`, the nodes that have a serving endpoint.
    pub endpoint_nodes: Option<BTreeSet<String>>,
    /// Which of the Service's ports it may share with the Ingresses: 80, 443, both or none.
    pub shareable: BTreeSet<Port>,
    /// Whether the Service requests the Ingresses' pool address, and may share all its ports there.
    pub is_at_ingress_address: bool,
}

/// The addresses and ports that a Service gets. A Service can get addresses and still have a
/// problem. It keeps its ports on the nodes even while no node can serve it.
#[derive(Debug)]
pub(super) struct Outcome {
    /// Whether the Service uses the nodes' addresses, or addresses from the pool.
    pub mode: Mode,
    pub addresses: Vec<IpAddr>,
    /// The ports that only this Service has on the nodes' addresses. NAT rules translate them to
    /// its endpoints.
    pub exclusive: BTreeSet<Port>,
    /// The ports that the Service does share with the Ingresses.
    pub shared: BTreeSet<Port>,
    /// The reason and message of a warning.
    pub problem: Option<(&'static str, String)>,
}

impl Outcome {
    pub fn pending(mode: Mode, reason: &'static str, message: String) -> Self {
        Self {
            mode,
            addresses: Vec::new(),
            exclusive: BTreeSet::new(),
            shared: BTreeSet::new(),
            problem: Some((reason, message)),
        }
    }
}

impl Request {
    pub fn new(cluster: &Cluster, service: Arc<Service>) -> Self {
        let families = balancer::families(&service);
        let is_local = balancer::is_local(&service);
        let endpoint_nodes = is_local.then(|| nodes_with_serving_endpoints(cluster, &service));
        let ports = BTreeSet::from_iter(Port::of_service(&service));
        let ingress_ports: BTreeSet<Port> = INGRESS_PORTS.into();
        let mut shareable: BTreeSet<Port> = ports.intersection(&ingress_ports).copied().collect();
        // Only a Gateway's Service may share, and only if it has no `loadBalancerSourceRanges`,
        // which a shared port would not enforce.
        if !shareable.is_empty() && !shared_ports::may_share(&service) {
            shareable.clear();
        }
        let requested = parse_requested_addresses(&service, &families);
        let is_ingress_address = |ip| ingress_address::assigned(cluster).contains(ip);
        let addresses = requested.as_deref().unwrap_or_default();
        let is_at_ingress_address =
            shareable == ports && !addresses.is_empty() && addresses.iter().all(is_ingress_address);
        // A shared port is open on all addresses of the Ingresses. A Gateway that requests some
        // other address would be reachable where it did not ask to be, so it cannot share.
        if !addresses.is_empty() && !is_at_ingress_address {
            shareable.clear();
        }
        Self {
            is_at_ingress_address,
            shareable,
            requested,
            ports,
            endpoint_nodes,
            families,
            service,
        }
    }

    /// The address that the Service requests in this family, if its request is valid.
    pub fn requested(&self, family: Family) -> Option<IpAddr> {
        family.find(self.requested.iter().flatten().copied())
    }
}

fn parse_requested_addresses(
    service: &Service,
    families: &[Family],
) -> Result<Vec<IpAddr>, String> {
    let annotated = (ANNOTATIONS.iter()).find_map(|key| annotation(&service.metadata, key));
    let field = (service.spec.as_ref()).and_then(|spec| spec.load_balancer_ip.as_deref());
    let written = annotated.or(field).unwrap_or_default().split(',');
    let mut addresses = Vec::new();
    for text in written.map(str::trim).filter(|text| !text.is_empty()) {
        let address: IpAddr = (text.parse())
            .map_err(|_| format!("the requested address \"{text:.64}\" is not an IP address"))?;
        let family = Family::of(address);
        if !families.contains(&family) {
            return Err(format!(
                "{address} is requested, but the Service's ipFamilies lack {family}"
            ));
        }
        if addresses.iter().any(|earlier| family.has(*earlier)) {
            return Err(format!("more than one {family} address is requested"));
        }
        addresses.push(address);
    }
    Ok(addresses)
}

fn nodes_with_serving_endpoints(cluster: &Cluster, service: &Service) -> BTreeSet<String> {
    let mut nodes = BTreeSet::new();
    let slices = service_slices::all(cluster, &name_of(service));
    for slice in slices.filter_map(|entry| entry.decode::<EndpointSlice>().ok()) {
        for endpoint in slice.endpoints.iter().flatten() {
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            if conditions.ready != Some(false) || conditions.serving == Some(true) {
                nodes.extend(endpoint.node_name.clone());
            }
        }
    }
    nodes
}
