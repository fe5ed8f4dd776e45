//! Compiles one Service and its EndpointSlices into rules for the table of one IP family. Pure.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_net::balancer::Mode;
use caravel_net::{Family, Port};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ServiceSpec;

use super::catalog::{Inputs, namespace};
use super::endpoints::{Endpoint, by_port, choose, keep_share, serving};
use super::machine::Machine;
use super::picker::Picker;
use super::ruleset::{Role, RuleSet, Shared, Sticky, UdpEndpoints};
use super::{affinity, budget, frontends, sources};
use crate::syntax::Syntax as _;

const REFUSE: &str = "goto no-endpoint";

/// Builds the rules for one port of a Service.
struct Builder<'a> {
    rules: &'a mut RuleSet,
    /// The names of the Service's chains so far, keyed by their rules, so that ports can share a
    /// chain.
    chains: &'a mut BTreeMap<Vec<String>, String>,
    spec: &'a ServiceSpec,
    node: &'a str,
    pods: IpNet,
    id: String,
    protocol: String,
    endpoints: Vec<Endpoint>,
    /// The endpoints on unreachable nodes, if there are others.
    avoided: Vec<Endpoint>,
    /// The endpoints' addresses, if the port is UDP.
    udp: Option<Arc<UdpEndpoints>>,
    max_endpoints: usize,
}

/// Returns the Service's rules. `owns` says whether the Service may use an address and port, which
/// may be reserved or belong to another Service.
pub(super) fn compile(
    key: &str,
    inputs: &Inputs,
    machine: &Machine,
    family: Family,
    owns: impl Fn(IpAddr, Port) -> bool,
) -> RuleSet {
    let mut rules = RuleSet::default();
    let service = inputs
        .service
        .as_deref()
        .filter(|_| machine.proxies_services);
    let (Some(service), Some(pods)) = (service, machine.cluster_cidr.of(family)) else {
        return rules;
    };
    let addresses = frontends::addresses(service, machine, family);
    let Some(spec) = service.spec.as_ref().filter(|_| !addresses.is_empty()) else {
        return rules;
    };
    for (&ip, &role) in &addresses {
        if role == Role::Cluster {
            rules.shared.insert(Shared::ClusterIp(ip));
        }
        // The other ports of a virtual address are refused, and the DNS address has the API load balancer.
        if role == Role::Cluster && ip != machine.dns_ip
            || role == Role::Balancer && Mode::of(service) == Some(Mode::Pool)
        {
            rules.shared.insert(Shared::Virtual(ip));
        }
    }
    let sources = sources::add(&mut rules, key, service, family);
    let ports = spec.ports.as_deref().unwrap_or_default();
    let max_endpoints = budget::endpoints_of_port(ports.len(), addresses.len());
    let slices = by_port(inputs.slices(family));
    let proxy_ports = frontends::proxy_ports(service);
    let mut chains = BTreeMap::new();
    for written in ports {
        let Some(port) = Port::new(written.protocol.as_deref(), written.port) else {
            continue;
        };
        let name = written.name.as_deref().unwrap_or_default();
        let [endpoints, avoided] = match (key, name) {
            ("default/kubernetes", "https") if family.has(machine.api.ip()) => {
                [vec![Endpoint::on_this_node(machine.api)], Vec::new()]
            }
            _ => {
                let listed = slices.get(&(name, port.protocol));
                serving(listed.map_or(&[], Vec::as_slice), machine, family)
            }
        };
        let near = endpoints
            .iter()
            .filter(|endpoint| endpoint.local || endpoint.unplaced);
        let near = near
            .map(|endpoint| endpoint.address.ip())
            .filter(|ip| pods.contains(ip));
        rules.shared.extend(near.map(Shared::Hairpin));
        let protocol = port.protocol.to_lowercase();
        let mut builder = Builder {
            rules: &mut rules,
            chains: &mut chains,
            spec,
            node: &machine.node,
            pods,
            id: format!("{key}/{protocol}/{}", port.number),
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
        for (&ip, &role) in addresses.iter().filter(|entry| owns(*entry.0, port)) {
            let to = SocketAddr::new(ip, port.number);
            match role {
                Role::Cluster => builder.internal(to),
                Role::External | Role::NodePort => builder.external(to, None),
                Role::Balancer | Role::Further if proxy_ports.contains(&port) => {}
                Role::Balancer | Role::Further => builder.external(to, sources.as_deref()),
            }
        }
        let node_port = written
            .node_port
            .and_then(|number| Port::new(Some(port.protocol), number));
        if let Some(port) = node_port.filter(|port| owns(family.unspecified(), *port)) {
            builder.external(SocketAddr::new(family.unspecified(), port.number), None);
        }
    }
    rules
}

impl Builder<'_> {
    /// Returns a destination's key in the maps, and records a UDP destination's endpoints. The
    /// unspecified address stands for a node port.
    fn key(&mut self, to: SocketAddr) -> String {
        self.rules.udp.extend(self.udp.clone().map(|all| (to, all)));
        match to.ip().is_unspecified() {
            true => format!("{} . {}", self.protocol, to.port()),
            false => format!("{} . {} . {}", self.protocol, to.ip(), to.port()),
        }
    }

    /// The verdict that sends a connection for `key` to an endpoint; `None` if there is none.
    fn pick(&mut self, key: &str, by_port: bool, local: bool) -> Option<String> {
        let mut chosen = choose(
            &self.endpoints,
            local,
            self.spec.traffic_distribution.as_deref(),
        );
        keep_share(&mut chosen, self.max_endpoints, self.node);
        let is_sticky = self.spec.session_affinity.as_deref() == Some("ClientIP");
        if is_sticky {
            affinity::keep_distinct(&mut chosen);
        }
        let count = Some(chosen.len()).filter(|count| *count > 0)?;
        let picker = Picker {
            by_port,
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
            seconds: seconds.unwrap_or(10800),
            picker,
        };
        let room = if local { 0 } else { self.max_endpoints - count };
        let avoided = &self.avoided[..room.min(self.avoided.len())];
        Some(sticky.add(self.rules, key, &chosen, avoided))
    }

    /// Returns the name of a chain with these rules. A new one is named after this port.
    fn chain(&mut self, kind: &str, body: Vec<String>) -> String {
        let named = self.chains.entry(body).or_insert_with_key(|body| {
            let name = format!("{kind}/{}", self.id);
            self.rules.chains.insert(name.clone(), body.clone());
            name
        });
        named.clone()
    }

    fn internal(&mut self, to: SocketAddr) {
        let key = self.key(to);
        let local = self.spec.internal_traffic_policy.as_deref() == Some("Local");
        match self.pick(&key, false, local) {
            Some(verdict) => self.rules.element("services", key, verdict),
            None => self.rules.element("refused", key, REFUSE),
        }
    }

    fn external(&mut self, to: SocketAddr, sources: Option<&str>) {
        let (key, by_port) = (self.key(to), to.ip().is_unspecified());
        let (map, refused, kind) = match by_port {
            true => ("nodeports", "refusedports", "port"),
            false => ("services", "refused", "ext"),
        };
        let (family, pods) = (Family::of(to.ip()), self.pods);
        let (ip, anywhere) = (family.ip(), self.pick(&key, by_port, false));
        let mut body = Vec::new();
        let outside = match anywhere {
            Some(anywhere) if self.spec.external_traffic_policy.as_deref() == Some("Local") => {
                // The policy `Local` applies to external clients: pods and the node itself reach
                // every endpoint. A remote pod that arrives through WireGuard counts as external,
                // because a third node's reply would bypass this one.
                let (pods, link) = (pods.trunc(), caravel_wireguard::LINK);
                body.push(format!("{ip} saddr {pods} iifname != {link} {anywhere}"));
                body.push("fib saddr type local jump to-masquerade".to_owned());
                body.push(format!("fib saddr type local {anywhere}"));
                self.pick(&key, by_port, true)
            }
            anywhere => {
                body.extend(anywhere.as_ref().map(|_| "jump to-masquerade".to_owned()));
                anywhere
            }
        };
        if outside.is_none() {
            self.rules.element(refused, key.clone(), REFUSE);
        }
        body.extend(outside);
        let mut chain = self.chain(kind, body);
        if let Some(sources) = sources {
            chain = self.chain(
                "fw",
                vec![format!("jump {sources}"), format!("goto {chain}")],
            );
        }
        self.rules.element(map, key, format!("goto {chain}"));
    }
}
