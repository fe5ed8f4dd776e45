//! The peers and ports of one policy rule as nftables matches. Pure.
//!
//! Pods are always matched through named sets, so a pod that comes or goes changes set elements and no rule.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, SocketAddr};

use caravel_api::selector::Selector;
use caravel_net::{Family, number};
use caravel_pod::policy_feed::Peer;
use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::ranges::Ranges;
use super::table::Table;
use super::{Machine, Objects};
use crate::syntax::Syntax as _;

/// What one namespace's policies may cost a node, in comparisons of a label: 200,000 set elements or 10,000 rules.
pub(super) const BUDGET: usize = 10_000_000;
const ELEMENT: usize = 50;
pub(super) const RULE: usize = 1000;

const PROTOCOLS: [(&str, &str); 3] = [("TCP", "tcp"), ("UDP", "udp"), ("SCTP", "sctp")];

/// The namespace's budget is used up.
pub(super) struct OverBudget;

pub(super) struct Builder<'a> {
    pub objects: &'a Objects,
    pub machine: &'a Machine,
    pub family: Family,
    /// Every pod of the cluster, by namespace.
    pub pods: BTreeMap<&'a str, Vec<&'a Peer>>,
    pub table: Table,
    pub budget: usize,
}

/// The pods that a peer selects. `namespaces` is `Err` with a name for the policy's own namespace.
#[derive(Hash)]
struct Selection<'a> {
    namespaces: Result<Selector, &'a str>,
    pods: Selector,
}

pub(super) fn selector(written: Option<&LabelSelector>) -> Selector {
    match written {
        Some(_) => Selector::from_label_selector(written).unwrap_or_else(|_| Selector::nothing()),
        None => Selector::everything(),
    }
}

pub(super) fn hash(value: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

impl Builder<'_> {
    pub fn spend(&mut self, cost: usize) -> Result<(), OverBudget> {
        let left = self.budget.checked_sub(cost);
        self.budget = left.unwrap_or(0);
        left.map(drop).ok_or(OverBudget)
    }

    /// Alternatives, any of which matches one of the peers at `field` (`ip saddr`). No peers match everything.
    pub fn peers(
        &mut self,
        namespace: &str,
        peers: &[NetworkPolicyPeer],
        field: &str,
    ) -> Result<Vec<String>, OverBudget> {
        if peers.is_empty() {
            return Ok(vec![String::new()]);
        }
        let family = self.family;
        let blocks = blocks(peers, family);
        self.spend(blocks.len() * ELEMENT)?;
        let mut values = Vec::from_iter(blocks.expression(|ip| family.address(ip).to_string()));
        for selection in selections(namespace, peers) {
            values.push(format!("@{}", self.pod_set(&selection)?));
        }
        Ok(values.iter().map(|it| format!("{field} {it} ")).collect())
    }

    fn pod_set(&mut self, selection: &Selection<'_>) -> Result<String, OverBudget> {
        let name = format!("pods/{}", hash(selection));
        if self.table.sets.contains_key(&name) {
            return Ok(name);
        }
        let size = |selector: &Selector| selector.requirements.len().max(1);
        if let Ok(selector) = &selection.namespaces {
            self.spend(self.pods.len() * size(selector))?;
        }
        let candidates: Vec<&Peer> = match selection.namespaces {
            Err(own) => self.pods.get(own).cloned().unwrap_or_default(),
            Ok(_) => (self.pods.iter())
                .filter(|(namespace, _)| self.covers(selection, namespace))
                .flat_map(|(_, pods)| pods.iter().copied())
                .collect(),
        };
        self.spend(candidates.len() * size(&selection.pods))?;
        let selected = (candidates.iter()).filter(|pod| selection.pods.matches(&pod.labels));
        let ips: Vec<IpAddr> = selected
            .filter_map(|pod| self.family.find(pod.ips()))
            .collect();
        self.spend(ips.len() * ELEMENT + RULE)?;
        (self.table).set(&name, self.family.addr(), ips.iter().map(IpAddr::to_string));
        Ok(name)
    }

    fn covers(&self, selection: &Selection<'_>, namespace: &str) -> bool {
        match &selection.namespaces {
            Ok(selector) => (self.objects.namespaces.get(namespace))
                .is_some_and(|labels| selector.matches(labels)),
            Err(own) => *own == namespace,
        }
    }

    /// Alternatives, any of which matches one of the ports. No ports match everything.
    pub fn ports(&mut self, ports: &[NetworkPolicyPort]) -> Result<Vec<String>, OverBudget> {
        if ports.is_empty() {
            return Ok(vec![String::new()]);
        }
        self.spend(ports.len() * ELEMENT)?;
        let mut matches = Vec::new();
        for (protocol, keyword) in PROTOCOLS {
            let numbers = numbers(ports, protocol).expression(|port| port.to_string());
            matches.extend(numbers.map(|numbers| format!("{keyword} dport {numbers} ")));
            for name in names(ports, protocol) {
                let set = self.port_set(protocol, name)?;
                matches.push(format!(
                    "{} daddr . {keyword} dport @{set} ",
                    self.family.ip()
                ));
            }
        }
        Ok(matches)
    }

    /// A name means another number in each destination pod.
    fn port_set(&mut self, protocol: &str, port: &str) -> Result<String, OverBudget> {
        let name = format!("port/{}", hash(&(protocol, port)));
        if self.table.sets.contains_key(&name) {
            return Ok(name);
        }
        let pods = || self.pods.values().flatten();
        let element = |pod: &&Peer| {
            let mut ports = pod.ports.iter();
            let found = ports.find(|it| it.name == port && it.protocol == protocol)?;
            Some(format!("{} . {}", self.family.find(pod.ips())?, found.port))
        };
        let elements: Vec<String> = pods().filter_map(element).collect();
        let cost = pods().count() + elements.len() * ELEMENT + RULE;
        self.spend(cost)?;
        let of = format!("{} . inet_service", self.family.addr());
        (self.table).set(&name, &of, elements.into_iter());
        Ok(name)
    }

    /// Matches for the node's DNS server and API load balancer, where an egress rule allows what they stand in for.
    pub fn node_services(
        &self,
        namespace: &str,
        peers: &[NetworkPolicyPeer],
        ports: &[NetworkPolicyPort],
    ) -> Vec<String> {
        let allows_port = |protocol, port: u16| {
            ports.is_empty() || numbers(ports, protocol).contains(port.into())
        };
        let (dns, api, mut matches) = (self.machine.dns, self.machine.api, Vec::new());
        let ip = self.family.ip();
        if !self.family.has(dns) {
            return matches;
        }
        let labels = BTreeMap::from([("k8s-app".to_owned(), "kube-dns".to_owned())]);
        if peers.is_empty()
            || selections(namespace, peers)
                .any(|it| self.covers(&it, "kube-system") && it.pods.matches(&labels))
        {
            for (protocol, keyword, name) in [("UDP", "udp", "dns"), ("TCP", "tcp", "dns-tcp")] {
                if allows_port(protocol, 53) || names(ports, protocol).any(|it| it == name) {
                    matches.push(format!("{ip} daddr {dns} {keyword} dport 53 "));
                }
            }
        }
        let allows = |to: &SocketAddr| {
            (peers.is_empty() || blocks(peers, Family::of(to.ip())).contains(number(to.ip())))
                && allows_port("TCP", to.port())
        };
        if self.machine.api_aliases.iter().any(allows) {
            matches.push(format!("{ip} daddr {} tcp dport {} ", api.ip(), api.port()));
        }
        matches
    }
}

fn blocks(peers: &[NetworkPolicyPeer], family: Family) -> Ranges {
    Ranges::of_blocks(
        peers.iter().filter_map(|peer| peer.ip_block.as_ref()),
        family,
    )
}

fn selections<'a>(
    namespace: &'a str,
    peers: &'a [NetworkPolicyPeer],
) -> impl Iterator<Item = Selection<'a>> {
    let by_label = (peers.iter())
        .filter(|peer| peer.pod_selector.is_some() || peer.namespace_selector.is_some());
    by_label.map(move |peer| Selection {
        namespaces: (peer.namespace_selector.as_ref())
            .map(|it| selector(Some(it)))
            .ok_or(namespace),
        pods: selector(peer.pod_selector.as_ref()),
    })
}

fn of_protocol<'a>(
    ports: &'a [NetworkPolicyPort],
    protocol: &'a str,
) -> impl Iterator<Item = &'a NetworkPolicyPort> {
    (ports.iter()).filter(move |port| port.protocol.as_deref().unwrap_or("TCP") == protocol)
}

fn numbers(ports: &[NetworkPolicyPort], protocol: &str) -> Ranges {
    let number = |port: i32| u16::try_from(port).ok().map(u128::from);
    let range = |port: &NetworkPolicyPort| match port.port {
        None => Some((0, u16::MAX.into())),
        Some(IntOrString::Int(first)) => number(first).zip(number(port.end_port.unwrap_or(first))),
        Some(IntOrString::String(_)) => None,
    };
    of_protocol(ports, protocol).filter_map(range).collect()
}

fn names<'a>(ports: &'a [NetworkPolicyPort], protocol: &'a str) -> impl Iterator<Item = &'a str> {
    of_protocol(ports, protocol).filter_map(|port| match &port.port {
        Some(IntOrString::String(name)) => Some(name.as_str()),
        _ => None,
    })
}
