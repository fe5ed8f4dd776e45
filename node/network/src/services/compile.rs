//! Compiles one Service and its EndpointSlices into nftables rules for one IP family. It does no
//! I/O.
//!
//! A *destination* is a protocol, address and port of the Service, or a protocol and a node port.
//! Each destination becomes an element of a verdict map, which sends its packets to a *picker*: a
//! shared chain that DNATs to a random endpoint. A destination without endpoints is rejected
//! instead.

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
use super::rules::ruleset::{Role, RuleSet, Shared, Sticky, UdpEndpoints};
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
struct Builder<'a> {
    rules: &'a mut RuleSet,
    /// The names of the Service's chains so far, keyed by their rules, so that ports can share a
    /// chain.
    chains: &'a mut BTreeMap<Vec<String>, String>,
    spec: &'a ServiceSpec,
    node: &'a str,
    /// The cluster's pod range.
    pods: IpNet,
    /// The suffix of the names of this port's chains: `namespace/name/protocol/port`.
    id: String,
    protocol: String,
    endpoints: Vec<Endpoint>,
    /// The endpoints on unreachable nodes, which get no new traffic. If no endpoint is reachable,
    /// all are in `endpoints` instead.
    avoided: Vec<Endpoint>,
    /// The endpoints' addresses, if the port is UDP.
    udp: Option<Arc<UdpEndpoints>>,
    max_endpoints: usize,
}

/// Returns the Service's rules. `service_key` is its `namespace/name`. `owns` says whether the
/// Service may use an address and port; it is false if they are reserved or belong to another
/// Service.
pub(super) fn compile(
    service_key: &str,
    inputs: &Inputs,
    machine: &NodeProperties,
    family: Family,
    owns: impl Fn(IpAddr, Port) -> bool,
) -> RuleSet {
    let mut rules = RuleSet::default();
    if !machine.proxies_services {
        return rules;
    }
    let service = inputs.service.as_deref();
    let (Some(service), Some(pods)) = (service, machine.cluster_cidr.of(family)) else {
        return rules;
    };
    let addresses = frontends::addresses(service, machine, family);
    if addresses.is_empty() {
        return rules;
    }
    let Some(spec) = &service.spec else {
        return rules;
    };
    for (&ip, &role) in &addresses {
        // `rules.shared` has the nftables objects that several Services may need at once.
        if role == Role::Cluster {
            rules.shared.insert(Shared::ClusterIp(ip));
        }
        // Cluster IPs and addresses from a load balancer pool belong to no machine, so connections
        // to their unused ports are rejected. The DNS address is exempt, because the node's API
        // load balancer listens on it too.
        let rejects_unused_ports = match role {
            Role::Cluster => ip != machine.dns_ip,
            Role::Balancer => Mode::of(service) == Some(Mode::Pool),
            _ => false,
        };
        if rejects_unused_ports {
            rules.shared.insert(Shared::Virtual(ip));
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
        add_hairpins(&mut rules, &endpoints, pods);
        let protocol = port.protocol.to_lowercase();
        let mut builder = Builder {
            rules: &mut rules,
            chains: &mut chains,
            spec,
            node: &machine.node,
            pods,
            id: format!("{service_key}/{protocol}/{}", port.number),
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
        for (&ip, &role) in &addresses {
            if !owns(ip, port) {
                continue;
            }
            let to = SocketAddr::new(ip, port.number);
            match role {
                Role::Cluster => builder.add_internal(to),
                Role::External | Role::NodePort => builder.add_external(to, None),
                // The Ingress proxy's ports get no DNAT rule, so that connections reach the proxy.
                // `UnlistedBalancer` is an address of this machine that its Node does not list.
                Role::Balancer | Role::UnlistedBalancer if ingress_proxy_ports.contains(&port) => {}
                // Only a load balancer's addresses are subject to the source ranges.
                Role::Balancer | Role::UnlistedBalancer => {
                    builder.add_external(to, source_ranges_chain.as_deref())
                }
            }
        }
        // The unspecified address stands for a node port.
        let node_port = service_port
            .node_port
            .and_then(|number| Port::new(Some(port.protocol), number));
        if let Some(port) = node_port.filter(|port| owns(family.unspecified(), *port)) {
            builder.add_external(SocketAddr::new(family.unspecified(), port.number), None);
        }
    }
    rules
}

/// Records the endpoints that may be pods on this node. Such a pod can reach itself through the
/// Service (a hairpin), and those connections must be masqueraded.
fn add_hairpins(rules: &mut RuleSet, endpoints: &[Endpoint], pods: IpNet) {
    for endpoint in endpoints {
        let ip = endpoint.address.ip();
        let may_be_local = endpoint.local || endpoint.has_no_node;
        if may_be_local && pods.contains(&ip) {
            rules.shared.insert(Shared::Hairpin(ip));
        }
    }
}

impl Builder<'_> {
    /// Returns a destination's key in the verdict maps. For UDP, it also records the destination's
    /// endpoints in the rule set. The unspecified address stands for a node port.
    fn register_destination(&mut self, to: SocketAddr) -> String {
        if let Some(endpoints) = &self.udp {
            self.rules.udp.insert(to, endpoints.clone());
        }
        match to.ip().is_unspecified() {
            true => format!("{} . {}", self.protocol, to.port()),
            false => format!("{} . {} . {}", self.protocol, to.ip(), to.port()),
        }
    }

    /// Adds the endpoints of the destination `key`, and returns the verdict that picks one of them,
    /// or `None` if there are no endpoints.
    fn pick(&mut self, key: &str, is_node_port: bool, scope: Scope) -> Option<String> {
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
        let sticky = Sticky {
            namespace: namespace(&self.id).to_owned(),
            seconds: seconds.unwrap_or(DEFAULT_AFFINITY_SECONDS),
            picker,
        };
        // An endpoint on an unreachable node stays in the affinity map, pointing to a substitute,
        // so that its clients return to it later. Keep as many as `max_endpoints` has room for.
        let spare = if local { 0 } else { self.max_endpoints - count };
        let avoided = &self.avoided[..spare.min(self.avoided.len())];
        Some(sticky.add(self.rules, key, &chosen, avoided))
    }

    /// Returns the name of a chain with the rules `body`. If the Service has no such chain yet, one
    /// is added and named after `kind` and this port.
    fn chain(&mut self, kind: &str, body: Vec<String>) -> String {
        let named = self.chains.entry(body).or_insert_with_key(|body| {
            let name = format!("{kind}/{}", self.id);
            self.rules.chains.insert(name.clone(), body.clone());
            name
        });
        named.clone()
    }

    /// Adds the rules for a cluster IP.
    fn add_internal(&mut self, to: SocketAddr) {
        let key = self.register_destination(to);
        let is_node_port = false;
        let scope = match self.spec.internal_traffic_policy.as_deref() {
            Some("Local") => Scope::ThisNode,
            _ => Scope::AllNodes,
        };
        match self.pick(&key, is_node_port, scope) {
            Some(verdict) => self.rules.element("services", key, verdict),
            None => self.rules.element("refused", key, REFUSE),
        }
    }

    /// Adds the rules for a node port, an external IP or a load balancer's address. `sources` names
    /// the chain that enforces `loadBalancerSourceRanges`.
    ///
    /// Unlike a cluster IP, such a destination passes through a chain of the Service before it
    /// reaches a picker. For a load balancer with source ranges and two endpoints:
    ///
    /// ```text
    /// @services        tcp . 192.0.2.9 . 80 : goto fw/ns/a/tcp/80
    /// fw/ns/a/tcp/80   jump sources/ns/a; goto ext/ns/a/tcp/80
    /// ext/ns/a/tcp/80  jump to-masquerade; goto pick/2
    /// ```
    fn add_external(&mut self, to: SocketAddr, sources: Option<&str>) {
        let key = self.register_destination(to);
        let is_node_port = to.ip().is_unspecified();
        let (verdict_map, refused_map, chain_prefix) = match is_node_port {
            true => ("nodeports", "refusedports", "port"),
            false => ("services", "refused", "ext"),
        };
        let (family, pods) = (Family::of(to.ip()), self.pods);
        // The family's nftables keyword, `ip` or `ip6`.
        let ip = family.ip();
        // The verdict that picks among the endpoints of all nodes.
        let any_endpoint = self.pick(&key, is_node_port, Scope::AllNodes);
        let mut body = Vec::new();
        // The chain's last rule, or `None` if external clients have no endpoint.
        let for_external_clients = match any_endpoint {
            Some(any_endpoint) if self.spec.external_traffic_policy.as_deref() == Some("Local") => {
                // The policy `Local` restricts only external clients, so pods and the node itself
                // reach every endpoint. A pod whose packets arrive through WireGuard counts as
                // external: an endpoint on a third node would reply to it directly, and this node
                // could not reverse the DNAT.
                let (pods, link) = (pods.trunc(), caravel_wireguard::LINK);
                body.push(format!(
                    "{ip} saddr {pods} iifname != {link} {any_endpoint}"
                ));
                body.push("fib saddr type local jump to-masquerade".to_owned());
                body.push(format!("fib saddr type local {any_endpoint}"));
                // All other clients reach only this node's endpoints, and keep their source IP.
                self.pick(&key, is_node_port, Scope::ThisNode)
            }
            // With the policy `Cluster`, masquerading makes the replies return through this node.
            Some(any_endpoint) => {
                body.push("jump to-masquerade".to_owned());
                Some(any_endpoint)
            }
            None => None,
        };
        match for_external_clients {
            Some(verdict) => body.push(verdict),
            None => self.rules.element(refused_map, key.clone(), REFUSE),
        }
        let mut chain = self.chain(chain_prefix, body);
        if let Some(sources) = sources {
            chain = self.chain(
                "fw",
                vec![format!("jump {sources}"), format!("goto {chain}")],
            );
        }
        self.rules
            .element(verdict_map, key, format!("goto {chain}"));
    }
}
