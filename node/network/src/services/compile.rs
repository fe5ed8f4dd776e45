//! From one Service and its EndpointSlices to the rules that it needs in the table of one IP family. Pure.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use caravel_api::storage::annotation;
use caravel_net::balancer::{self, Mode};
use caravel_net::{Family, Port};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Service, ServiceSpec};

use super::catalog::Inputs;
use super::endpoints::{Endpoint, choose, serving};
use super::frontends::{self, Role};
use super::machine::Machine;
use super::picker::{Picker, sticky};
use super::ruleset::{RuleSet, Shared};
use crate::syntax::Syntax as _;

/// Endpoints of one service port beyond which the rest is left out: a bound on what one object can cost.
const MAX_ENDPOINTS: usize = 1000;
/// Of all addresses and ports of one Service together, for the same reason.
const MAX_ELEMENTS: usize = 100_000;
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const REFUSE: &str = "goto no-endpoint";

/// One port of a Service, while its rules are made.
struct Builder<'a> {
    rules: &'a mut RuleSet,
    spec: &'a ServiceSpec,
    pods: IpNet,
    id: String,
    protocol: String,
    endpoints: Vec<Endpoint>,
    /// Their addresses, for UDP.
    udp: Option<Arc<BTreeSet<SocketAddr>>>,
    most: usize,
}

/// `owns` says whether an address and port are this Service's, where several name them.
pub(super) fn compile(
    key: &str,
    inputs: &Inputs,
    machine: &Machine,
    family: Family,
    owns: impl Fn(IpAddr, Port) -> bool,
) -> RuleSet {
    let mut rules = RuleSet::default();
    let service = inputs.service.as_deref();
    let (Some(service), Some(pods)) = (service, machine.cluster_cidr.of(family)) else {
        return rules;
    };
    let addresses = frontends::addresses(service, machine, family);
    let Some(spec) = service.spec.as_ref().filter(|_| !addresses.is_empty()) else {
        return rules;
    };
    for (&ip, &role) in &addresses {
        if role == Role::Cluster {
            rules.element("clusterips", ip.to_string(), "");
        }
        if role == Role::Cluster || role == Role::Balancer && Mode::of(service) == Some(Mode::Pool)
        {
            rules.shared.insert(Shared::Virtual(ip));
        }
    }
    let sources = add_sources(&mut rules, key, service, family);
    let ports = spec.ports.as_deref().unwrap_or_default();
    let most = MAX_ELEMENTS / (ports.len() * (addresses.len() + 1)).max(1);
    for written in ports {
        let Some(port) = Port::new(written.protocol.as_deref(), written.port) else {
            continue;
        };
        let name = written.name.as_deref().unwrap_or_default();
        let endpoints = match (key, name) {
            ("default/kubernetes", "https") if family.has(machine.api.ip()) => {
                vec![Endpoint::on_this_node(machine.api)]
            }
            _ => serving(
                inputs.slices(family),
                (name, port.protocol),
                machine,
                family,
            ),
        };
        let near = endpoints.iter().filter(|it| it.local || it.unplaced);
        let near = near
            .map(|it| it.address.ip())
            .filter(|ip| pods.contains(ip));
        rules.shared.extend(near.map(Shared::Hairpin));
        let protocol = port.protocol.to_lowercase();
        let mut builder = Builder {
            rules: &mut rules,
            spec,
            pods,
            id: format!("{key}/{protocol}/{}", port.number),
            udp: (protocol == "udp")
                .then(|| Arc::new(endpoints.iter().map(|it| it.address).collect())),
            protocol,
            endpoints,
            most: most.clamp(1, MAX_ENDPOINTS),
        };
        for (&ip, &role) in addresses.iter().filter(|it| owns(*it.0, port)) {
            let to = SocketAddr::new(ip, port.number);
            match role {
                Role::Cluster => builder.internal(to),
                Role::External => builder.external(to, None),
                Role::Balancer | Role::Further => builder.external(to, sources.as_deref()),
            }
        }
        let node_port = written.node_port.and_then(|it| u16::try_from(it).ok());
        if let Some(number) = node_port.filter(|it| *it > 0) {
            builder.external(SocketAddr::new(family.unspecified(), number), None);
        }
    }
    rules
}

/// Adds the chain that drops all sources but those that the Service names, if it names any, and returns its name.
fn add_sources(
    rules: &mut RuleSet,
    key: &str,
    service: &Service,
    family: Family,
) -> Option<String> {
    let spec = service.spec.iter();
    let field = spec.flat_map(|it| it.load_balancer_source_ranges.iter().flatten());
    let mut ranges: Vec<&str> = field.map(String::as_str).collect();
    if ranges.is_empty() && balancer::is_balanced(service) {
        let annotated = annotation(&service.metadata, SOURCE_RANGES).unwrap_or_default();
        ranges.extend(annotated.split(',').filter(|it| !it.trim().is_empty()));
    }
    ranges.first()?;
    let ranges = ranges
        .iter()
        .filter_map(|it| it.trim().parse::<IpNet>().ok());
    let allow = |range: IpNet| format!("{} saddr {} return", family.ip(), range.trunc());
    let body = ranges.filter(|it| family.has(it.addr())).map(allow);
    let name = format!("sources/{key}");
    rules
        .chains
        .insert(name.clone(), body.chain(["drop".to_owned()]).collect());
    Some(name)
}

impl Builder<'_> {
    /// The key of a destination in the maps. The unspecified address stands for a node port.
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
        chosen.truncate(self.most);
        let count = Some(chosen.len()).filter(|it| *it > 0)?;
        if self.spec.session_affinity.as_deref() != Some("ClientIP") {
            return Some(
                Picker {
                    by_port,
                    local,
                    count,
                }
                .add(self.rules, key, &chosen),
            );
        }
        let config = self.spec.session_affinity_config.as_ref();
        let seconds = config.and_then(|it| it.client_ip.as_ref()?.timeout_seconds);
        let name = format!("sticky{}/{}", if local { "-local" } else { "" }, self.id);
        let seconds = seconds.unwrap_or(10800);
        Some(sticky(
            self.rules,
            (name, &self.id),
            &self.protocol,
            &chosen,
            seconds,
        ))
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
                // The policy is for callers from outside: pods and the node itself reach every endpoint.
                body.push(format!("{ip} saddr {} {anywhere}", pods.trunc()));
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
        let mut chain = format!("{kind}/{}", self.id);
        self.rules.chains.insert(chain.clone(), body);
        if let Some(sources) = sources {
            let body = vec![format!("jump {sources}"), format!("goto {chain}")];
            chain = format!("fw/{}", self.id);
            self.rules.chains.insert(chain.clone(), body);
        }
        self.rules.element(map, key, format!("goto {chain}"));
    }
}
