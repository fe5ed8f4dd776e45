//! Translates the peers and ports of one NetworkPolicy rule into nftables matches. It does no I/O.
//!
//! A *match* is a part of an nftables rule. It ends with a space, so that the caller can join a
//! peer match, a port match and a verdict. The empty match matches every packet. For example:
//!
//! ```text
//! peers   an ipBlock      "ip saddr 192.0.2.0-192.0.2.255 "
//!         a podSelector   "ip saddr @pods/HASH "
//! ports   a number        "tcp dport 5432 "
//!         a name          "ip daddr . tcp dport @port/HASH "
//! ```
//!
//! Pods are always matched through named sets, so creating or deleting a pod changes no rule.
//!
//! Each namespace has a *budget*: a limit on the estimated cost of compiling and loading its rules.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;

use caravel_api::selector::Selector;
use caravel_net::ingress_identity;
use caravel_net::{Family, number};
use caravel_pod::policy_feed::Peer;
use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::members::{ELEMENT_COST, Members, RANGE_COST, SET_COST, Selection};
use super::sets::{NamedSet, Sets};
use super::table::Table;
use super::{ClusterObjects, LocalNode, keys_in};
use crate::nftables::ranges::Ranges;
use crate::nftables::syntax::Syntax as _;

const PROTOCOLS: [(&str, &str); 3] = [("TCP", "tcp"), ("UDP", "udp"), ("SCTP", "sctp")];

/// The namespace's budget is used up.
pub(super) struct OverBudget;

/// Compiles the policies of one namespace for one IP family.
pub(super) struct Builder<'a> {
    /// The cluster's policies, namespaces and pods. Each pod is a `Peer`, with its labels, IPs and
    /// ports. That type is not the `NetworkPolicyPeer` that a rule lists in `from` or `to`.
    pub objects: &'a ClusterObjects,
    /// The properties of this node.
    pub machine: &'a LocalNode,
    pub family: Family,
    /// The sets that are already built, and can be reused.
    pub existing: &'a Sets,
    /// The sets that this builder had to build, because `existing` lacks them.
    pub new_sets: Sets,
    /// The sets that the namespace has paid for, whether reused or built, and their total cost.
    pub charged_sets: BTreeSet<String>,
    pub set_cost: usize,
    /// The chains of the policy that is being compiled.
    pub table: Table,
    /// The names that this policy has added to `charged_sets`.
    pub new_set_names: Vec<String>,
    /// The remainder of the namespace's budget.
    pub budget: usize,
}

/// Compiles a label selector. A missing one selects everything, and an invalid one nothing.
pub(super) fn selector(label_selector: Option<&LabelSelector>) -> Selector {
    match label_selector {
        Some(_) => {
            Selector::from_label_selector(label_selector).unwrap_or_else(|_| Selector::nothing())
        }
        None => Selector::everything(),
    }
}

pub(super) fn hash(value: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

impl<'a> Builder<'a> {
    /// Takes `cost` from the budget. If too little is left, it empties the budget and fails.
    pub fn spend(&mut self, cost: usize) -> Result<(), OverBudget> {
        self.check_affordable(cost)?;
        self.budget -= cost;
        Ok(())
    }

    /// Empties the budget and fails if `cost` exceeds it. Otherwise, the budget stays unchanged.
    fn check_affordable(&mut self, cost: usize) -> Result<(), OverBudget> {
        if cost > self.budget {
            self.budget = 0;
            return Err(OverBudget);
        }
        Ok(())
    }

    /// Charges for the anonymous set that nftables creates if a match has more than one range.
    fn spend_on_ranges(&mut self, ranges: &Ranges) -> Result<(), OverBudget> {
        if ranges.len() > 1 {
            self.spend(SET_COST + ranges.len() * RANGE_COST)?;
        }
        Ok(())
    }

    /// Returns alternative matches for `peers` on `field`, such as `ip saddr`. An empty list of
    /// peers matches everything.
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
        self.spend(peers.len() * ELEMENT_COST)?;
        let ranges = ip_blocks(peers, family);
        self.spend_on_ranges(&ranges)?;
        let mut values = Vec::from_iter(ranges.expression(|ip| family.address(ip).to_string()));
        for selection in selections(namespace, peers) {
            values.push(format!("@{}", self.pod_set(selection)?));
        }
        Ok(values
            .iter()
            .map(|value| format!("{field} {value} "))
            .collect())
    }

    fn pod_set(&mut self, selection: Selection) -> Result<String, OverBudget> {
        let name = format!("pods/{}", hash(&selection));
        self.add_set(name, Members::Selected(selection))
    }

    /// Builds the set unless it exists, charges it to the namespace once, and returns its name.
    fn add_set(&mut self, name: String, members: Members) -> Result<String, OverBudget> {
        if self.charged_sets.contains(&name) {
            return Ok(name);
        }
        let cost = if let Some(set) = self.existing.get(&name) {
            set.cost(self.objects)
        } else {
            // Evaluating selectors takes CPU time too, so check the budget before doing it.
            let namespace_cost = self.objects.namespaces.len() * members.namespace_cost();
            self.check_affordable(namespace_cost)?;
            let candidates = self.candidates(&members);
            self.check_affordable(namespace_cost + candidates.len() * members.candidate_cost())?;
            let set = NamedSet::new(members, &candidates, self.family);
            self.new_sets
                .entry(name.clone())
                .or_insert(set)
                .cost(self.objects)
        };
        self.spend(cost)?;
        self.set_cost += cost;
        self.charged_sets.insert(name.clone());
        self.new_set_names.push(name.clone());
        Ok(name)
    }

    /// Returns the pods that could be members of the set: those of the namespaces that it covers.
    /// For a pod selector, the pods of other namespaces are not visited at all.
    fn candidates(&self, members: &Members) -> Vec<&'a Peer> {
        let Self {
            objects, machine, ..
        } = *self;
        let pods_in = |namespace: &String| {
            objects
                .pods
                .range(keys_in(namespace))
                .map(|(_, pod)| &**pod)
        };
        let mut pods: Vec<&Peer> = match members {
            Members::Port { .. } => objects.pods.values().map(AsRef::as_ref).collect(),
            Members::Selected(selection) => match &selection.namespaces {
                // Without a namespace selector, `Err` has the policy's own namespace.
                Err(own_namespace) => pods_in(own_namespace).collect(),
                Ok(selector) => {
                    let covered = objects
                        .namespaces
                        .iter()
                        .filter(|(_, labels)| selector.matches(labels));
                    covered
                        .flat_map(|(namespace, _)| pods_in(namespace))
                        .collect()
                }
            },
        };
        // This node's own pods are taken from `machine` instead of from the API's objects.
        pods.retain(|pod| machine.is_remote(pod));
        pods.extend(
            machine
                .local_pods()
                .filter(|pod| members.covers(objects, &pod.namespace)),
        );
        pods
    }

    /// Returns alternative matches for `ports`. An empty list matches everything.
    pub fn ports(&mut self, ports: &[NetworkPolicyPort]) -> Result<Vec<String>, OverBudget> {
        if ports.is_empty() {
            return Ok(vec![String::new()]);
        }
        self.spend(ports.len() * ELEMENT_COST)?;
        let mut matches = Vec::new();
        for (protocol, keyword) in PROTOCOLS {
            let ranges = port_ranges(ports, protocol);
            self.spend_on_ranges(&ranges)?;
            if let Some(numbers) = ranges.expression(|port| port.to_string()) {
                matches.push(format!("{keyword} dport {numbers} "));
            }
            for name in port_names(ports, protocol) {
                let set = self.port_set(protocol, name)?;
                matches.push(format!(
                    "{} daddr . {keyword} dport @{set} ",
                    self.family.ip()
                ));
            }
        }
        Ok(matches)
    }

    /// Adds the set of (pod IP, port number) pairs for a named port, whose number may differ from
    /// pod to pod.
    fn port_set(&mut self, protocol: &str, port: &str) -> Result<String, OverBudget> {
        let name = format!("port/{}", hash(&(protocol, port)));
        let members = Members::Port {
            protocol: protocol.to_owned(),
            name: port.to_owned(),
        };
        self.add_set(name, members)
    }

    /// Returns the matches for the Ingress proxies that `peers` admit. Policies select the proxy as
    /// if it were a pod, by a fixed namespace and labels.
    pub fn ingress_proxies(&self, namespace: &str, peers: &[NetworkPolicyPeer]) -> Vec<String> {
        let label_sets = ingress_identity::label_sets(self.objects.serves_traefik());
        let is_selected = selections(namespace, peers).any(|selection| {
            selection.covers(self.objects, ingress_identity::NAMESPACE)
                && label_sets
                    .iter()
                    .any(|labels| selection.pods.matches(labels))
        });
        let blocks = ip_blocks(peers, self.family);
        self.machine
            .proxy
            .matches(self.family, is_selected, &blocks)
    }

    /// Returns the matches for the node's DNS server and API load balancer, through which pods
    /// really resolve names and reach the API. An egress rule that allows the kube-dns pods also
    /// allows the DNS server. A rule that allows the API servers also allows the load balancer.
    pub fn node_services(
        &self,
        namespace: &str,
        peers: &[NetworkPolicyPeer],
        ports: &[NetworkPolicyPort],
    ) -> Vec<String> {
        // These matches are added only for the IP family of the DNS server's address.
        if !self.family.has(self.machine.dns) {
            return Vec::new();
        }
        let mut matches = self.dns_server(namespace, peers, ports);
        matches.extend(self.api_load_balancer(peers, ports));
        matches
    }

    /// Returns the matches for the node's DNS server, if the rule allows the kube-dns pods.
    fn dns_server(
        &self,
        namespace: &str,
        peers: &[NetworkPolicyPeer],
        ports: &[NetworkPolicyPort],
    ) -> Vec<String> {
        let labels = BTreeMap::from([("k8s-app".to_owned(), "kube-dns".to_owned())]);
        let selects_kube_dns = peers.is_empty()
            || selections(namespace, peers).any(|selection| {
                selection.covers(self.objects, "kube-system") && selection.pods.matches(&labels)
            });
        if !selects_kube_dns {
            return Vec::new();
        }
        let (ip, dns) = (self.family.ip(), self.machine.dns);
        let mut matches = Vec::new();
        // A rule may give the port by its number, or by its name in the kube-dns pods.
        for (protocol, keyword, name) in [("UDP", "udp", "dns"), ("TCP", "tcp", "dns-tcp")] {
            if allows_port(ports, protocol, 53)
                || port_names(ports, protocol).any(|named| named == name)
            {
                matches.push(format!("{ip} daddr {dns} {keyword} dport 53 "));
            }
        }
        matches
    }

    /// Returns the match for the node's API load balancer, if the rule allows an address of the
    /// Service `default/kubernetes` or of its endpoints.
    fn api_load_balancer(
        &self,
        peers: &[NetworkPolicyPeer],
        ports: &[NetworkPolicyPort],
    ) -> Option<String> {
        let is_allowed = |to: &SocketAddr| {
            let allows_ip =
                peers.is_empty() || ip_blocks(peers, Family::of(to.ip())).contains(number(to.ip()));
            allows_ip && allows_port(ports, "TCP", to.port())
        };
        if !self.machine.api_service_addresses.iter().any(is_allowed) {
            return None;
        }
        let (ip, api) = (self.family.ip(), self.machine.api);
        Some(format!("{ip} daddr {} tcp dport {} ", api.ip(), api.port()))
    }
}

fn allows_port(ports: &[NetworkPolicyPort], protocol: &str, port: u16) -> bool {
    ports.is_empty() || port_ranges(ports, protocol).contains(port.into())
}

fn ip_blocks(peers: &[NetworkPolicyPeer], family: Family) -> Ranges {
    Ranges::of_blocks(
        peers.iter().filter_map(|peer| peer.ip_block.as_ref()),
        family,
    )
}

fn selections<'a>(
    namespace: &'a str,
    peers: &'a [NetworkPolicyPeer],
) -> impl Iterator<Item = Selection> {
    let by_label = (peers.iter())
        .filter(|peer| peer.pod_selector.is_some() || peer.namespace_selector.is_some());
    // Without a namespace selector, `namespaces` is an `Err` with the policy's own namespace.
    by_label.map(move |peer| Selection {
        namespaces: (peer.namespace_selector.as_ref())
            .map(|label_selector| selector(Some(label_selector)))
            .ok_or_else(|| namespace.to_owned()),
        pods: selector(peer.pod_selector.as_ref()),
    })
}

fn of_protocol<'a>(
    ports: &'a [NetworkPolicyPort],
    protocol: &'a str,
) -> impl Iterator<Item = &'a NetworkPolicyPort> {
    (ports.iter()).filter(move |port| port.protocol.as_deref().unwrap_or("TCP") == protocol)
}

fn port_ranges(ports: &[NetworkPolicyPort], protocol: &str) -> Ranges {
    let valid_port = |port: i32| u16::try_from(port).ok().map(u128::from);
    let range = |port: &NetworkPolicyPort| match port.port {
        None => Some((0, u16::MAX.into())),
        Some(IntOrString::Int(first)) => {
            let last = port.end_port.unwrap_or(first);
            Some((valid_port(first)?, valid_port(last)?))
        }
        Some(IntOrString::String(_)) => None,
    };
    of_protocol(ports, protocol).filter_map(range).collect()
}

fn port_names<'a>(
    ports: &'a [NetworkPolicyPort],
    protocol: &'a str,
) -> impl Iterator<Item = &'a str> {
    of_protocol(ports, protocol).filter_map(|port| match &port.port {
        Some(IntOrString::String(name)) => Some(name.as_str()),
        _ => None,
    })
}
