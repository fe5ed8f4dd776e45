//! Finds a Service's load balancer addresses, external IPs and node ports. The proxy uses them to
//! recognize that an address outside the cluster's CIDRs still routes to pods, so that the proxy
//! must respect the NetworkPolicies of those pods.

use std::net::{IpAddr, SocketAddr};

use caravel_api::ObjectMetaExt as _;
use caravel_net::balancer;
use k8s_openapi::api::core::v1::Service;

const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";

pub(super) struct Exposed {
    /// The addresses of the Service's load balancer, and its `externalIPs`.
    addresses: Vec<IpAddr>,
    ports: Vec<i32>,
    node_ports: Vec<i32>,
}

impl Exposed {
    /// Returns `None` if the Service has only cluster IPs, or if it is the load balancer of the
    /// Ingresses or of a Gateway. A tenant could make its own Service look like a Gateway's, but
    /// that would only weaken the protection of its own pods.
    pub fn of(service: &Service) -> Option<Self> {
        let (meta, spec) = (&service.metadata, service.spec.as_ref()?);
        let is_gateway = meta.labels.iter().any(|all| all.contains_key(GATEWAY_NAME));
        let is_ingress = (meta.namespace(), meta.name()) == ("kube-system", "caravel-ingress");
        // The Services that Caravel creates for the Ingresses and for Gateways have no selector.
        let has_selector = spec.selector.iter().any(|labels| !labels.is_empty());
        if (is_gateway || is_ingress) && !has_selector {
            return None;
        }
        let external = spec
            .external_ips
            .iter()
            .flatten()
            .filter_map(|ip| ip.parse().ok());
        let tcp = (spec.ports.iter().flatten())
            .filter(|port| matches!(port.protocol.as_deref(), None | Some("TCP")));
        let exposed = Self {
            addresses: balancer::addresses(service).chain(external).collect(),
            ports: tcp.clone().map(|port| port.port).collect(),
            node_ports: tcp.filter_map(|port| port.node_port).collect(),
        };
        (!exposed.addresses.is_empty() || !exposed.node_ports.is_empty()).then_some(exposed)
    }

    /// Whether `address` reaches the Service. The proxy does not know the nodes' addresses, so a
    /// node port matches on any IP.
    pub fn has(&self, address: SocketAddr) -> bool {
        let port = address.port().into();
        self.node_ports.contains(&port)
            || self.ports.contains(&port) && self.addresses.contains(&address.ip())
    }
}
