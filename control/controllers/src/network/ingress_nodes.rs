//! Determines the nodes that serve Ingresses, and which of their addresses an Ingress's status
//! lists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_api::storage::annotation;
use caravel_net::external::INGRESS_PORTS;
use caravel_net::{Family, node};
use k8s_openapi::api::core::v1::Node;

use super::discovery::proxy_endpoints::MAX_NODES;
use crate::query::summary::Summary;

/// The addresses of a Ready Caravel node on which no other program uses the Ingress ports.
#[derive(PartialEq)]
pub(super) struct ProxyAddresses {
    /// For each IP family, the node's external IP or else its internal one.
    addresses: Vec<IpAddr>,
    /// Whether the node has an external IP or a public IPv4 address. A public IPv6 address does not count, since home
    /// networks have those too.
    is_public: bool,
    /// Whether the node is not public and uses WireGuard, which every node behind NAT needs.
    pub may_be_behind_nat: bool,
    pub internal: Vec<IpAddr>,
    pub labels: BTreeMap<String, String>,
}

impl Summary for ProxyAddresses {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        let is_blocked = node::ports_in_use(node)
            .iter()
            .any(|port| INGRESS_PORTS.contains(port));
        let addresses = Family::BOTH.map(|family| node::public_address(node, family));
        let internal = node::addresses(node, "InternalIP");
        let is_public = !node::addresses(node, "ExternalIP").is_empty()
            || internal.iter().copied().any(is_public_ipv4);
        let has_wireguard = annotation(&node.metadata, node::WIREGUARD_KEY).is_some();
        (node::is_ready(node) && node::is_caravel(node) && !is_blocked).then(|| Self {
            addresses: addresses.into_iter().flatten().collect(),
            is_public,
            may_be_behind_nat: has_wireguard && !is_public,
            internal,
            labels: node.metadata.labels.clone().unwrap_or_default(),
        })
    }
}

fn is_public_ipv4(ip: IpAddr) -> bool {
    let IpAddr::V4(ip) = ip else {
        return false;
    };
    let is_carrier_grade_nat = matches!(ip.octets(), [100, 64..=127, ..]);
    !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_carrier_grade_nat)
}

/// Returns the addresses for an Ingress's status, from at most `MAX_NODES` nodes. DNS records point
/// at them, so nodes that may be behind NAT are listed only while no node is public.
pub(super) fn listed<'a, Nodes: Iterator<Item = &'a ProxyAddresses>>(
    nodes: impl Fn() -> Nodes,
) -> BTreeSet<&'a IpAddr> {
    let omits_nat_nodes = nodes().take(MAX_NODES).any(|node| node.may_be_behind_nat)
        && nodes().any(|node| node.is_public);
    nodes()
        .filter(|node| !(omits_nat_nodes && node.may_be_behind_nat))
        .take(MAX_NODES)
        .flat_map(|node| &node.addresses)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    /// Builds a node from its comma-separated addresses. An address with a `+` is an external IP.
    fn summary(addresses: &str, has_wireguard: bool) -> ProxyAddresses {
        let address = |text: &str| match text.strip_prefix('+') {
            Some(ip) => json!({"type": "ExternalIP", "address": ip}),
            None => json!({"type": "InternalIP", "address": text}),
        };
        let addresses = Vec::from_iter(addresses.split(',').map(address));
        let annotations = has_wireguard.then(|| json!({node::WIREGUARD_KEY: "key"}));
        let status =
            json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({"metadata": {"annotations": annotations}, "status": status});
        ProxyAddresses::of(&from_value(node).unwrap()).unwrap()
    }

    #[test]
    fn nodes_behind_nat_are_not_listed_beside_a_public_one() {
        let many = "192.168.1.2 ".repeat(MAX_NODES) + "203.0.113.1";
        // Nodes are separated by spaces. `expected` has the addresses that the status lists.
        for (nodes, has_wireguard, expected) in [
            ("192.168.1.2 10.0.0.1,+203.0.113.1", true, "203.0.113.1"),
            ("100.64.0.2,2001:db8::2 203.0.113.1", true, "203.0.113.1"),
            (many.as_str(), true, "203.0.113.1"),
            // An external IP makes a node public, even if the address is private.
            (
                "10.0.0.1,+10.0.0.1 203.0.113.1",
                true,
                "10.0.0.1 203.0.113.1",
            ),
            // No node is public, so all are listed.
            ("10.0.0.1 10.0.0.2", true, "10.0.0.1 10.0.0.2"),
            // A node without WireGuard is not behind NAT.
            ("10.0.0.1 203.0.113.1", false, "10.0.0.1 203.0.113.1"),
        ] {
            let all = Vec::from_iter(nodes.split(' ').map(|node| summary(node, has_wireguard)));
            let found = Vec::from_iter(listed(|| all.iter()).into_iter().map(IpAddr::to_string));
            assert_eq!(found.join(" "), expected, "{nodes}");
        }
    }

    #[test]
    fn a_stock_kubelet_has_no_proxy() {
        let mut node: Node =
            from_value(json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}))
                .unwrap();
        for (version, expected) in [("v1.37.0+caravel-0.1.0", true), ("v1.34.3", false)] {
            let info = node
                .status
                .get_or_insert_default()
                .node_info
                .get_or_insert_default();
            version.clone_into(&mut info.kubelet_version);
            assert_eq!(ProxyAddresses::of(&node).is_some(), expected, "{version}");
        }
    }
}
