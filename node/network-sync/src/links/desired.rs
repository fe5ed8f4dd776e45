//! Computes the desired state of the node's pod network from the cluster's Nodes and its default
//! ServiceCIDR, whose annotation sets the encryption mode.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use caravel_net::Cidrs;
use caravel_net::node::{POD_ENCRYPTION, Site, pod_range_rank, pod_ranges};
use caravel_network::member::Member;
use caravel_network::routes::PeerNode;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::reflector::{ObjectRef, Store};

use super::plugin_host;
use crate::settings::Settings;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DesiredLinks {
    /// This node's pod CIDRs.
    pub ranges: Cidrs,
    /// The other nodes that have pod CIDRs.
    pub peers: Vec<PeerNode>,
    /// The cluster's pod encryption mode, or `None` if it is not set.
    pub encryption: Option<String>,
    /// The addresses from which processes on the other nodes, such as their Ingress proxies, reach
    /// this node's pods. The set is empty unless a CNI plugin provides the pod network.
    pub source_addresses: BTreeSet<IpAddr>,
}

impl DesiredLinks {
    pub fn new(
        settings: &Settings,
        ranges: Cidrs,
        nodes: &[Arc<Node>],
        service_cidrs: &Store<ServiceCIDR>,
    ) -> Self {
        Self {
            ranges,
            peers: peers(nodes, &settings.name),
            encryption: encryption_setting(service_cidrs),
            source_addresses: if settings.has_plugin_network() {
                plugin_host::source_addresses(nodes, &settings.name)
            } else {
                BTreeSet::new()
            },
        }
    }
}

/// Returns the node's pod CIDRs. A node that joined before the cluster got its second IP family stays without that family.
pub(crate) fn own_ranges(settings: &Settings, nodes: &Store<Node>) -> Option<Cidrs> {
    let own = nodes.get(&ObjectRef::new(&settings.name))?;
    let assigned = pod_ranges(&own)?;
    let families = settings.cluster_cidr.families();
    Cidrs::new(&Vec::from_iter(
        families.filter_map(|family| assigned.of(family)),
    ))
    .ok()
}

fn encryption_setting(service_cidrs: &Store<ServiceCIDR>) -> Option<String> {
    let default = service_cidrs.get(&ObjectRef::new("kubernetes"))?;
    default
        .metadata
        .annotations
        .as_ref()?
        .get(POD_ENCRYPTION)
        .cloned()
}

fn peers(nodes: &[Arc<Node>], own: &str) -> Vec<PeerNode> {
    let mut others: Vec<_> = nodes
        .iter()
        .filter(|node| node.metadata.name.as_deref() != Some(own))
        .collect();
    // If the pod ranges of two nodes overlap, the node that had its range first wins. The API
    // server records that order on each Node as a *rank*. Equal ranks are ordered by age.
    others.sort_by_key(|node| {
        (
            pod_range_rank(node),
            &node.metadata.creation_timestamp,
            &node.metadata.name,
        )
    });
    let peer = |node: &Arc<Node>| {
        pod_ranges(node).map(|ranges| PeerNode {
            name: node.metadata.name.clone().unwrap_or_default(),
            ranges,
            // The facts that decide how to reach the node, such as its addresses.
            site: Site::of(node),
            // The node's WireGuard key and port, if it has published them.
            wireguard: Member::of(node),
        })
    };
    others.into_iter().filter_map(peer).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_are_ordered_by_rank_and_then_by_age() {
        // The /25 belongs to the oldest node, but has rank 1. The other two have rank 0.
        let stored = include_str!("../../../../tests/upgrade/pod-cidr-rank/nodes.json");
        let nodes: Vec<Node> = serde_json::from_str(stored).unwrap();
        let nodes = Vec::from_iter(nodes.into_iter().map(Arc::new));
        let ranges = Vec::from_iter(
            peers(&nodes, "own")
                .iter()
                .map(|peer| peer.ranges.to_string()),
        );
        assert_eq!(ranges, ["10.42.1.0/24", "10.42.1.0/26", "10.42.1.128/25"]);
    }
}
