//! Compiles one Service and its EndpointSlices into nftables rules for one IP family. It does no
//! I/O.
//!
//! A *destination* is a protocol, address and port of the Service, or a protocol and a node port.
//! Each destination becomes an element of the map `services` or `nodeports`, which sends its
//! packets to a *picker*: a shared chain that DNATs to a random endpoint.
//!
//! ```text
//! @services   tcp . 10.43.0.5 . 80 : goto pick/2
//! ```
//!
//! A cluster IP's packets go straight to the picker. Those of an *external* destination (a node
//! port, an external IP or a load balancer's address) first pass a chain of the Service.
//!
//! A packet that was not DNATed is later looked up in the map `refused` or `refusedports`, which
//! rejects it. Those maps have the destinations without endpoints.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_net::balancer::Mode;
use caravel_net::{Family, Port};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ServiceSpec;

use super::catalog::{Inputs, namespace};
use super::endpoints::{Endpoint, by_port, choose, limit_per_node, serving};
use super::machine::NodeProperties;
use super::rules::picker::Picker;
use super::rules::ruleset::{AddressKind, AffinityChain, RuleSet, Shared, UdpEndpoints};
use super::rules::{affinity, sources};
use super::{budget, frontends};
use crate::nftables::syntax::Syntax as _;

const REFUSE: &str = "goto no-endpoint";
/// Kubernetes' default for `sessionAffinityConfig.clientIP.timeoutSeconds`.
const DEFAULT_AFFINITY_SECONDS: i32 = 10800;

/// The endpoints that a picker chooses from.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    AllNodes,
    ThisNode,
}

/// Builds the rules for one port of a Service.
struct PortBuilder<'a> {
    rules: &'a mut RuleSet,
    /// The names of the Service's chains so far, keyed by their rules, so that ports can share a
    /// chain.
    chains: &'a mut BTreeMap<Vec<String>, String>,
    spec: &'a ServiceSpec,
    node: &'a str,
    /// The range of all pods of the cluster.
    pod_cidr: IpNet,
    /// The suffix of the names of this port's chains: `namespace/name/protocol/port`.
    chain_suffix: String,
    protocol: String,
    endpoints: Vec<Endpoint>,
    /// The endpoints on unreachable nodes, which get no new traffic. If no endpoint is reachable,
    /// this list is empty, and all are in `endpoints`.
    avoided: Vec<Endpoint>,
    /// The endpoints' addresses, if the port is UDP.
    udp: Option<Arc<UdpEndpoints>>,
    max_endpoints: usize,
}

/// Returns the Service's rules. `service_key` is its `namespace/name`, and `machine` describes this
/// node. `may_use` is false for an address and port that are reserved or belong to another Service.
pub(super) fn compile(
    service_key: &str,
    inputs: &Inputs,
    machine: &NodeProperties,
    family: Family,
    may_use: impl Fn(IpAddr, Port) -> bool,
) -> RuleSet {
    let mut rules = RuleSet::default();
    if !machine.proxies_services {
        return rules;
    }
    let service = inputs.service.as_deref();
    let (Some(service), Some(pod_cidr)) = (service, machine.cluster_cidr.of(family)) else {
        return rules;
    };
    let addresses = frontends::addresses(service, machine, family);
    if addresses.is_empty() {
        return rules;
    }
    let Some(spec) = &service.spec else {
        return rules;
    };
    for (&ip, &kind) in &addresses {
        // `rules.shared` has the nftables objects that several Services may need at once.
        if kind == AddressKind::ClusterIp {
            rules.shared.insert(Shared::ClusterIp(ip));
        }
        // Cluster IPs and addresses from a load balancer pool belong to no machine, so connections
        // to their unused ports are rejected. The DNS address is exempt, because the node's API
        // load balancer listens on it too.
        let rejects_unused_ports = match kind {
            AddressKind::ClusterIp => ip != machine.dns_ip,
            AddressKind::Balancer => Mode::of(service) == Some(Mode::Pool),
            _ => false,
        };
        if rejects_unused_ports {
            rules.shared.insert(Shared::RejectsUnusedPorts(ip));
        }
    }
    let source_ranges_chain = sources::add(&mut rules, service_key, service, family);
    let ports = spec.ports.as_deref().unwrap_or_default();
    let max_endpoints = budget::max_endpoints_per_port(ports.len(), addresses.len());
    let slices = by_port(inputs.slices(family));
    let ingress_proxy_ports = frontends::ingress_proxy_ports(service);
    let mut chains = BTreeMap::new();
    for service_port in ports {
        let Some(port) = Port::new(service_port.protocol.as_deref(), service_port.port) else {
            continue;
        };
        let name = service_port.name.as_deref().unwrap_or_default();
        // `avoided` has the endpoints on unreachable nodes.
        let [endpoints, avoided] = match (service_key, name) {
            // The API is reached through this node's local load balancer.
            ("default/kubernetes", "https") if family.has(machine.api.ip()) => {
                [vec![Endpoint::on_this_node(machine.api)], Vec::new()]
            }
            _ => {
                let listed = slices.get(&(name, port.protocol));
                serving(listed.map_or(&[], Vec::as_slice), machine, family)
            }
        };
        add_hairpins(&mut rules, &endpoints, pod_cidr);
        let protocol = port.protocol.to_lowercase();
        let mut builder = PortBuilder {
            rules: &mut rules,
            chains: &mut chains,
            spec,
            node: &machine.node,
            pod_cidr,
            chain_suffix: format!("{service_key}/{protocol}/{}", port.number),
            udp: (protocol == "udp").then(|| {
                let [usable, avoided] = [&endpoints, &avoided]
                    .map(|all| all.iter().map(|endpoint| endpoint.address).collect());
                Arc::new(UdpEndpoints { usable, avoided })
            }),
            protocol,
            endpoints,
            avoided,
            max_endpoints,
        };
        for (&ip, &kind) in &addresses {
            if !may_use(ip, port) {
                continue;
            }
            let destination = SocketAddr::new(ip, port.number);
            match kind {
                AddressKind::ClusterIp => builder.add_cluster_ip(destination),
                // `addresses` never has the kind `NodePort`. Node ports are added after this loop.
                AddressKind::ExternalIp | AddressKind::NodePort => {
                    builder.add_external(destination, None)
                }
                // The Ingress proxy's ports get no DNAT rule, so that connections reach the proxy.
                AddressKind::Balancer | AddressKind::UnlistedBalancer
                    if ingress_proxy_ports.contains(&port) => {}
                // Only a load balancer's addresses are subject to the source ranges.
                AddressKind::Balancer | AddressKind::UnlistedBalancer => {
                    builder.add_external(destination, source_ranges_chain.as_deref())
                }
            }
        }
        // The unspecified address stands for a node port.
        let node_port = service_port
            .node_port
            .and_then(|number| Port::new(Some(port.protocol), number));
        if let Some(port) = node_port.filter(|port| may_use(family.unspecified(), *port)) {
            builder.add_external(SocketAddr::new(family.unspecified(), port.number), None);
        }
    }
    rules
}

/// Records the endpoints that may be pods on this node. Such a pod can reach itself through the
/// Service (a hairpin), and those connections must be masqueraded.
fn add_hairpins(rules: &mut RuleSet, endpoints: &[Endpoint], pod_cidr: IpNet) {
    for endpoint in endpoints {
        let ip = endpoint.address.ip();
        let may_be_local = endpoint.local || endpoint.has_no_node;
        if may_be_local && pod_cidr.contains(&ip) {
            rules.shared.insert(Shared::Hairpin(ip));
        }
    }
}

impl PortBuilder<'_> {
    fn add_cluster_ip(&mut self, destination: SocketAddr) {
        let key = self.register_destination(destination);
        let is_node_port = false;
        let scope = match self.spec.internal_traffic_policy.as_deref() {
            Some("Local") => Scope::ThisNode,
            _ => Scope::AllNodes,
        };
        match self.add_picker(&key, is_node_port, scope) {
            Some(verdict) => self.rules.element("services", key, verdict),
            None => self.rules.element("refused", key, REFUSE),
        }
    }

    /// Adds the rules for a node port, an external IP or a load balancer's address.
    /// `source_ranges_chain` names the chain that enforces `loadBalancerSourceRanges`.
    ///
    /// Unlike a cluster IP, such a destination passes through a chain of the Service before it
    /// reaches a picker. For a load balancer with source ranges and two endpoints:
    ///
    /// ```text
    /// @services        tcp . 192.0.2.9 . 80 : goto fw/ns/a/tcp/80
    /// fw/ns/a/tcp/80   jump sources/ns/a; goto ext/ns/a/tcp/80
    /// ext/ns/a/tcp/80  jump to-masquerade; goto pick/2
    /// ```
    fn add_external(&mut self, destination: SocketAddr, source_ranges_chain: Option<&str>) {
        let key = self.register_destination(destination);
        let is_node_port = destination.ip().is_unspecified();
        let (verdict_map, refused_map, chain_prefix) = match is_node_port {
            true => ("nodeports", "refusedports", "port"),
            false => ("services", "refused", "ext"),
        };
        let (family, pod_cidr) = (Family::of(destination.ip()), self.pod_cidr);
        let ip_keyword = family.ip();
        let goto_any_endpoint = self.add_picker(&key, is_node_port, Scope::AllNodes);
        let mut body = Vec::new();
        // The chain's last rule, or `None` if external clients have no endpoint.
        let for_external_clients = match goto_any_endpoint {
            Some(goto_any_endpoint)
                if self.spec.external_traffic_policy.as_deref() == Some("Local") =>
            {
                // The policy `Local` restricts only external clients, so pods and the node itself
                // reach every endpoint. A pod whose packets arrive through WireGuard counts as
                // external: an endpoint on a third node would reply to it directly, and this node
                // could not reverse the DNAT.
                let (pod_cidr, link) = (pod_cidr.trunc(), caravel_wireguard::LINK);
                body.push(format!(
                    "{ip_keyword} saddr {pod_cidr} iifname != {link} {goto_any_endpoint}"
                ));
                body.push("fib saddr type local jump to-masquerade".to_owned());
                body.push(format!("fib saddr type local {goto_any_endpoint}"));
                // All other clients reach only this node's endpoints, and keep their source IP.
                self.add_picker(&key, is_node_port, Scope::ThisNode)
            }
            // With the policy `Cluster`, masquerading makes the replies return through this node.
            Some(goto_any_endpoint) => {
                body.push("jump to-masquerade".to_owned());
                Some(goto_any_endpoint)
            }
            None => None,
        };
        match for_external_clients {
            Some(verdict) => body.push(verdict),
            // `verdict_map` still gets the destination, below, and is consulted first. Only the
            // packets that the chain does not DNAT are then refused.
            None => self.rules.element(refused_map, key.clone(), REFUSE),
        }
        let mut chain = self.add_chain(chain_prefix, body);
        if let Some(source_ranges_chain) = source_ranges_chain {
            chain = self.add_chain(
                "fw",
                vec![
                    format!("jump {source_ranges_chain}"),
                    format!("goto {chain}"),
                ],
            );
        }
        self.rules
            .element(verdict_map, key, format!("goto {chain}"));
    }

    /// Returns a destination's key in the verdict maps. For UDP, it also records the destination's
    /// endpoints in the rule set. The unspecified address stands for a node port.
    fn register_destination(&mut self, destination: SocketAddr) -> String {
        if let Some(endpoints) = &self.udp {
            self.rules.udp.insert(destination, endpoints.clone());
        }
        match destination.ip().is_unspecified() {
            true => format!("{} . {}", self.protocol, destination.port()),
            false => format!(
                "{} . {} . {}",
                self.protocol,
                destination.ip(),
                destination.port()
            ),
        }
    }

    /// Adds the endpoints of the destination `key` to a picker's map. Returns the verdict that goes
    /// to that picker, such as `goto pick/2`, or `None` if `scope` has no endpoints. Each scope has
    /// its own pickers, so one destination may be added for both.
    fn add_picker(&mut self, key: &str, is_node_port: bool, scope: Scope) -> Option<String> {
        let local = scope == Scope::ThisNode;
        let mut chosen = choose(
            &self.endpoints,
            local,
            self.spec.traffic_distribution.as_deref(),
        );
        limit_per_node(&mut chosen, self.max_endpoints, self.node);
        let is_sticky = self.spec.session_affinity.as_deref() == Some("ClientIP");
        if is_sticky {
            // Session affinity remembers only an endpoint's IP, so drop endpoints with a duplicate
            // IP.
            affinity::keep_distinct(&mut chosen);
        }
        if chosen.is_empty() {
            return None;
        }
        let count = chosen.len();
        let picker = Picker {
            is_node_port,
            local,
            count,
        };
        if !is_sticky {
            return Some(picker.add(self.rules, key, &chosen));
        }
        let config = self.spec.session_affinity_config.as_ref();
        let seconds = config.and_then(|config| config.client_ip.as_ref()?.timeout_seconds);
        let affinity_chain = AffinityChain {
            namespace: namespace(&self.chain_suffix).to_owned(),
            seconds: seconds.unwrap_or(DEFAULT_AFFINITY_SECONDS),
            picker,
        };
        // An endpoint on an unreachable node stays in the affinity map, pointing to a substitute,
        // so that its clients return to it later. Keep as many as `max_endpoints` has room for.
        let spare_room = if local { 0 } else { self.max_endpoints - count };
        let avoided = &self.avoided[..spare_room.min(self.avoided.len())];
        Some(affinity_chain.add(self.rules, key, &chosen, avoided))
    }

    /// Returns the name of a chain with the rules `body`. If the Service has no such chain yet, one
    /// is added and named after `prefix` and this port.
    fn add_chain(&mut self, prefix: &str, body: Vec<String>) -> String {
        let named = self.chains.entry(body).or_insert_with_key(|body| {
            let name = format!("{prefix}/{}", self.chain_suffix);
            self.rules.chains.insert(name.clone(), body.clone());
            name
        });
        named.clone()
    }
}
