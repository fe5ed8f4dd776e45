//! From NetworkPolicies to the rules for this machine's pods. Pure.
//!
//! A verdict map leads from a pod's IP to its chain, which jumps to a chain for each policy that selects the pod and then drops.
//! The filter runs after the Services' DNAT and before masquerading. Packets that the node itself sends, such as probes, pass no
//! hook of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_net::Family;
use caravel_pod::policy_feed::Peer;
use k8s_openapi::api::networking::v1::{NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec};

use super::matches::{BUDGET, Builder, OverBudget, RULE, hash, selector};
use super::members::Sources;
use super::table::Table;
use super::{Machine, Objects, bridge, keys_in};
use crate::syntax::Syntax as _;

/// The rules of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compiled {
    /// Empty while the cluster has no policy.
    pub(super) tables: Vec<Table>,
    /// For the first tables: one for each IP family.
    pub(super) sources: Vec<Sources>,
    /// Policies beyond their namespace's budget, by key. They isolate their pods and allow nothing.
    pub over_budget: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Ingress,
    Egress,
}

type Rule<'a> = (&'a [NetworkPolicyPeer], &'a [NetworkPolicyPort]);

impl Direction {
    const BOTH: [Self; 2] = [Self::Ingress, Self::Egress];

    fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }

    fn peer_field(self, family: Family) -> String {
        match self {
            Self::Ingress => format!("{} saddr", family.ip()),
            Self::Egress => format!("{} daddr", family.ip()),
        }
    }

    /// `None` if the policy does not isolate in this direction.
    fn rules(self, spec: &NetworkPolicySpec) -> Option<Vec<Rule<'_>>> {
        fn list<T>(list: &Option<Vec<T>>) -> &[T] {
            list.as_deref().unwrap_or_default()
        }
        let mut types = spec.policy_types.iter().flatten();
        types.find(|it| it.eq_ignore_ascii_case(self.name()))?;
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

pub fn compile(objects: &Objects, machine: &Machine) -> Compiled {
    let mut compiled = Compiled::default();
    if objects.policies.is_empty() {
        return compiled;
    }
    let mut isolated = BTreeSet::new();
    for family in machine.ranges.families() {
        isolated.extend(add_table(&mut compiled, objects, machine, family));
    }
    compiled.tables.push(bridge::table(machine, &isolated));
    compiled
}

/// Returns the IPs that the table isolates.
fn add_table(
    compiled: &mut Compiled,
    objects: &Objects,
    machine: &Machine,
    family: Family,
) -> BTreeSet<IpAddr> {
    let local = || machine.local_pods();
    let mut builder = Builder {
        objects,
        machine,
        family,
        table: Table::new(family.ip()),
        sources: BTreeMap::new(),
        payer: "",
        budget: 0,
    };
    let mut budgets = BTreeMap::new();
    // The jumps of each isolated pod.
    let mut isolated: BTreeMap<(Direction, IpAddr), Vec<String>> = BTreeMap::new();
    let unknown = machine.pods.values().filter(|(_, pod)| pod.is_none());
    for ip in unknown.filter_map(|(ips, _)| family.find(ips.iter().copied())) {
        isolated.extend(Direction::BOTH.map(|direction| ((direction, ip), Vec::new())));
    }
    for namespace in local().map(|pod| &pod.namespace).collect::<BTreeSet<_>>() {
        builder.payer = namespace;
        builder.budget = BUDGET;
        let own: Vec<&Peer> = local().filter(|it| it.namespace == *namespace).collect();
        for (key, policy) in objects.policies.range(keys_in(namespace)) {
            let Some(spec) = &policy.spec else { continue };
            let selector = selector(spec.pod_selector.as_ref());
            let selected = own.iter().filter(|pod| selector.matches(&pod.labels));
            let selected: Vec<IpAddr> = selected.filter_map(|pod| family.find(pod.ips())).collect();
            for direction in Direction::BOTH.into_iter().filter(|_| !selected.is_empty()) {
                let Some(rules) = direction.rules(spec) else {
                    continue;
                };
                // A key may be longer than a chain's name.
                let chain = format!("{}/{key:.128}/{}", direction.name(), hash(key));
                let built = (builder.spend(selected.len() * RULE)).and_then(|()| {
                    policy_chain(&mut builder, &chain, namespace, direction, &rules)
                });
                if built.is_err() {
                    compiled.over_budget.insert(key.clone());
                }
                for ip in &selected {
                    let jumps = isolated.entry((direction, *ip)).or_default();
                    jumps.extend(built.is_ok().then(|| format!("jump {chain}")));
                }
            }
        }
        budgets.insert(namespace.clone(), builder.budget);
    }
    compiled.sources.push(Sources {
        family,
        sets: builder.sources,
        budgets,
    });
    let ips = isolated.keys().map(|(_, ip)| *ip).collect();
    let mut table = builder.table;
    dispatch(&mut table, isolated, family);
    compiled.tables.push(table);
    ips
}

/// Adds the chain that accepts what a policy allows in one direction.
fn policy_chain(
    builder: &mut Builder<'_>,
    chain: &str,
    namespace: &str,
    direction: Direction,
    rules: &[Rule<'_>],
) -> Result<(), OverBudget> {
    let accept = |matched: &String| format!("{matched}accept");
    let mut body = Vec::new();
    for (index, (peers, ports)) in rules.iter().enumerate() {
        let of_peers = builder.peers(namespace, peers, &direction.peer_field(builder.family))?;
        let of_ports = builder.ports(ports)?;
        let of_node = match direction {
            Direction::Egress => builder.node_services(namespace, peers, ports),
            Direction::Ingress => Vec::new(),
        };
        builder.spend((of_peers.len() + of_ports.len() + of_node.len()) * RULE)?;
        let verdict = match &of_ports[..] {
            [only] if only.len() < 100 => accept(only),
            several => {
                let name = format!("{chain}/{index}");
                (builder.table).chain(&name, several.iter().map(accept).collect());
                format!("jump {name}")
            }
        };
        body.extend(of_peers.iter().map(|peer| format!("{peer}{verdict}")));
        body.extend(of_node.iter().map(accept));
    }
    builder.table.chain(chain, body);
    Ok(())
}

/// Adds the base chains and the pods' chains. A packet between two local pods must pass both forward chains.
fn dispatch(
    table: &mut Table,
    isolated: BTreeMap<(Direction, IpAddr), Vec<String>>,
    family: Family,
) {
    let name = |(direction, ip): &(Direction, IpAddr)| {
        format!("pod/{ip}/{}", direction.name()).replace(':', ".")
    };
    for direction in Direction::BOTH {
        let pods = isolated.keys().filter(|pod| pod.0 == direction);
        let elements = pods.map(|pod| format!("{} : goto {}", pod.1, name(pod)));
        let map = format!("{}-pods", direction.name());
        table.set(&map, &format!("{} : verdict", family.addr()), elements);
    }
    for (pod, mut rules) in isolated {
        // A pod always reaches itself, also through a Service.
        rules.push(format!("{} {} accept", pod.0.peer_field(family), pod.1));
        rules.push("drop".into());
        table.chain(&name(&pod), rules);
    }
    let (ip, established) = (family.ip(), "ct state established,related accept");
    let egress = format!("{ip} saddr vmap @egress-pods");
    // An isolated pod still has to find its gateway.
    let discovery = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept";
    let to_node = [discovery, established, &egress];
    table.base_chain(
        "to-node",
        "input priority -20",
        &to_node[usize::from(family == Family::V4)..],
    );
    table.base_chain("from-pod", "forward priority -20", &[established, &egress]);
    let ingress = format!("{ip} daddr vmap @ingress-pods");
    table.base_chain("to-pod", "forward priority -19", &[established, &ingress]);
}
