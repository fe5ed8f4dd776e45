//! Compiles one namespace's NetworkPolicies into nftables chains for its pods on this node. This
//! module does no I/O.
//!
//! A verdict map sends a pod's packets to the pod's chain. That chain jumps to one chain for each
//! policy that selects the pod, and drops any packet that no policy accepted. The filter runs after
//! the Services' DNAT and before masquerading. Of the packets that the node itself sends, only those
//! of its Ingress proxy are filtered.
//!
//! Each namespace has a *budget*: a limit on the estimated cost of compiling and loading its rules,
//! so that one namespace cannot slow the node down for the others.
//!
//! For example, a policy `shop/db` becomes:
//!
//! ```text
//! @ingress-pods            10.42.0.2 : goto pod/10.42.0.2/ingress
//! pod/10.42.0.2/ingress    jump ingress/shop/db/HASH; ip saddr 10.42.0.2 accept; drop
//! ingress/shop/db/HASH     ip saddr @pods/HASH tcp dport 5432 accept
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_net::Family;
use caravel_pod::policy_feed::Peer;
use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec};

use super::matches::{Builder, OverBudget, hash, selector};
use super::members::{BUDGET, RULE_COST};
use super::sets::Sets;
use super::table::Table;
use super::{ClusterObjects, LocalNode, keys_in};
use crate::nftables::syntax::Syntax as _;

/// A *match* is the condition of an nftables rule, such as `tcp dport 5432`. A port match below
/// this length is short enough to be repeated in the rule of each peer.
const SHORT_MATCH_BYTES: usize = 100;

/// One namespace's part of the table of one IP family.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Compiled {
    /// The namespace's chains.
    pub table: Table,
    /// The names of the nftables sets that the chains use. The sets themselves are stored
    /// elsewhere, because namespaces share them.
    pub sets: BTreeSet<String>,
    /// The budget that the chains use. It excludes the sets, whose cost changes with the cluster's
    /// pods.
    pub cost: usize,
    /// The local pods that the chains were compiled for, by UID. A pod that no policy selects has
    /// no chain.
    pub pods: BTreeMap<String, IpAddr>,
    /// The policies that did not fit into the budget, as `namespace/name`. They isolate their pods
    /// and allow nothing.
    pub over_budget: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Direction {
    Ingress,
    Egress,
}

type Rule<'a> = (&'a [NetworkPolicyPeer], &'a [NetworkPolicyPort]);

impl Direction {
    pub const BOTH: [Self; 2] = [Self::Ingress, Self::Egress];

    pub fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }

    pub fn pod_chain(self, ip: IpAddr) -> String {
        format!("pod/{ip}/{}", self.name()).replace(':', ".")
    }

    /// Adds the chain of an isolated pod.
    pub fn isolate(self, table: &mut Table, ip: IpAddr, mut jumps: Vec<String>) {
        // A pod always reaches itself, also through a Service.
        jumps.push(format!("{} {ip} accept", self.peer_field(Family::of(ip))));
        jumps.push("drop".into());
        table.add_chain(&self.pod_chain(ip), jumps);
    }

    fn peer_field(self, family: Family) -> String {
        match self {
            Self::Ingress => format!("{} saddr", family.ip()),
            Self::Egress => format!("{} daddr", family.ip()),
        }
    }

    /// Returns the policy's rules for this direction, or `None` if the policy does not isolate
    /// pods in this direction.
    fn rules(self, spec: &NetworkPolicySpec) -> Option<Vec<Rule<'_>>> {
        fn list<T>(list: &Option<Vec<T>>) -> &[T] {
            list.as_deref().unwrap_or_default()
        }
        let isolates = match list(&spec.policy_types) {
            // Apply the API's default for `policyTypes`. The field can be empty if the policy was
            // stored as a custom resource, under a CRD for NetworkPolicy.
            [] => matches!(self, Self::Ingress) || !list(&spec.egress).is_empty(),
            types => types
                .iter()
                .any(|name| name.eq_ignore_ascii_case(self.name())),
        };
        if !isolates {
            return None;
        }
        Some(match self {
            Self::Ingress => (list(&spec.ingress).iter())
                .map(|rule| (list(&rule.from), list(&rule.ports)))
                .collect(),
            Self::Egress => (list(&spec.egress).iter())
                .map(|rule| (list(&rule.to), list(&rule.ports)))
                .collect(),
        })
    }
}

/// Compiles the namespace's policies, which are in `objects`, for this node's pods, which are in
/// `machine`. Also returns the sets that the chains need and that `existing` does not have yet.
pub(super) fn compile(
    namespace: &str,
    (objects, machine): (&ClusterObjects, &LocalNode),
    family: Family,
    existing: &Sets,
) -> (Compiled, Sets) {
    let mut builder = Builder {
        objects,
        machine,
        family,
        existing,
        new_sets: Sets::new(),
        charged_sets: BTreeSet::new(),
        set_cost: 0,
        table: Table::default(),
        new_set_names: Vec::new(),
        budget: BUDGET,
    };
    let mut compiled = Compiled::default();
    let mut local_pods: Vec<(&Peer, IpAddr)> = Vec::new();
    for (uid, (_, pod)) in &machine.pods {
        if let Some(pod) = pod.as_ref().filter(|pod| pod.namespace == namespace)
            && let Some(ip) = family.find(pod.ips())
        {
            local_pods.push((pod, ip));
            compiled.pods.insert(uid.clone(), ip);
        }
    }
    // For each pod and direction that a policy isolates, the jumps to the policies' chains.
    let mut isolated: BTreeMap<(Direction, IpAddr), Vec<String>> = BTreeMap::new();
    for (key, policy) in objects.policies.range(keys_in(namespace)) {
        #[cfg(test)]
        super::tests::POLICIES_VISITED.set(super::tests::POLICIES_VISITED.get() + 1);
        let Some(spec) = &policy.spec else { continue };
        let pod_selector = selector(spec.pod_selector.as_ref());
        let selected = local_pods
            .iter()
            .filter(|(pod, _)| pod_selector.matches(&pod.labels));
        let selected: Vec<IpAddr> = selected.map(|(_, ip)| *ip).collect();
        if selected.is_empty() {
            continue;
        }
        for direction in Direction::BOTH {
            let Some(rules) = direction.rules(spec) else {
                continue;
            };
            // A key may exceed the length limit of a chain name, so the name has the truncated key
            // and a hash of the whole key.
            let chain = format!("{}/{key:.128}/{}", direction.name(), hash(key));
            let fits_budget = builder.spend(selected.len() * RULE_COST).is_ok()
                && add_policy_chain(&mut builder, &chain, namespace, direction, &rules).is_ok();
            // A policy that does not fit leaves unfinished chains in `builder.table`. They are
            // never merged: the failure sets the remaining budget to zero, so all later policies
            // fail too.
            if fits_budget {
                compiled.table.merge(std::mem::take(&mut builder.table));
                compiled.sets.extend(builder.new_set_names.drain(..));
                // `builder.budget` is the part of `BUDGET` that is still unspent.
                compiled.cost = BUDGET - builder.budget - builder.set_cost;
            } else {
                compiled.over_budget.insert(key.clone());
            }
            for ip in &selected {
                // The entry isolates the pod, even if it gets no jump.
                let jumps = isolated.entry((direction, *ip)).or_default();
                if fits_budget {
                    jumps.push(format!("jump {chain}"));
                }
            }
        }
    }
    for ((direction, ip), jumps) in isolated {
        direction.isolate(&mut compiled.table, ip, jumps);
    }
    (compiled, builder.new_sets)
}

/// Adds the chain that accepts what a policy allows in one direction.
fn add_policy_chain(
    builder: &mut Builder<'_>,
    chain: &str,
    namespace: &str,
    direction: Direction,
    rules: &[Rule<'_>],
) -> Result<(), OverBudget> {
    let accept = |matched: &String| format!("{matched}accept");
    let mut body = Vec::new();
    for (index, (peers, ports)) in rules.iter().enumerate() {
        let mut peer_matches =
            builder.peers(namespace, peers, &direction.peer_field(builder.family))?;
        if direction == Direction::Ingress {
            // The Ingress proxies are not pods, but a policy can select them as if they were.
            peer_matches.extend(builder.ingress_proxies(namespace, peers));
        }
        let port_matches = builder.ports(ports)?;
        // The node's DNS server and API load balancer are allowed if the rule allows the kube-dns
        // pods or the API servers.
        let node_service_matches = match direction {
            Direction::Egress => builder.node_services(namespace, peers, ports),
            Direction::Ingress => Vec::new(),
        };
        builder.spend(
            (peer_matches.len() + port_matches.len() + node_service_matches.len()) * RULE_COST,
        )?;
        let verdict = match &port_matches[..] {
            // A single short port match is repeated for each peer. Otherwise, the ports get a chain
            // of their own, which the rule of each peer jumps to.
            [only] if only.len() < SHORT_MATCH_BYTES => accept(only),
            several => {
                let name = format!("{chain}/{index}");
                (builder.table).add_chain(&name, several.iter().map(accept).collect());
                format!("jump {name}")
            }
        };
        body.extend(peer_matches.iter().map(|peer| format!("{peer}{verdict}")));
        body.extend(node_service_matches.iter().map(accept));
    }
    builder.table.add_chain(chain, body);
    Ok(())
}
