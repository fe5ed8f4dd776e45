//! Finds the *lost* end of a TCP connection, which is the end (client or server) that is a pod on
//! an unreachable node. The other end is the *survivor*. This module does no I/O.
//!
//! `LostPods::lost_end_of` recognizes a lost pod in two ways:
//!
//! - Its IP is in the pod range of an unreachable node. Only the built-in pod network provides
//!   such ranges.
//! - It is a Service's endpoint on an unreachable node, and the client connected to the Service's
//!   cluster IP. This finds `hostNetwork` pods, and the pods of a CNI plugin, but only as servers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use caravel_net::Family;
use ipnet::IpNet;

use super::RangesByNode;
use crate::services::dataplane::conntrack::{TcpFlow, Tuple};
use crate::services::{Catalog, NodeProperties};

#[derive(Clone)]
pub(in crate::services) struct LostEnd {
    pub node: Arc<str>,
    pub is_server: bool,
    /// Whether a packet from this end proves that the node's other pods can be reached too. On the
    /// built-in network, it is false for a `hostNetwork` pod, whose packets take another path.
    pub shows_pod_network_works: bool,
}

impl LostEnd {
    /// Returns the addresses and ports in the packets that the survivor sends.
    pub fn survivor(&self, flow: &TcpFlow) -> Tuple {
        if self.is_server {
            flow.original
        } else {
            flow.reply
        }
    }

    /// Returns the number of packets that the lost end has sent, if conntrack counts them.
    pub fn packets(&self, flow: &TcpFlow) -> Option<u64> {
        let [from_client, from_server] = flow.packets;
        if self.is_server {
            from_server
        } else {
            from_client
        }
    }
}

/// The pods on a set of unreachable nodes.
pub(in crate::services) struct LostPods {
    /// Each pod range with the name of its node.
    pub(super) ranges: Vec<(IpNet, Arc<str>)>,
    /// The Services' endpoints on those nodes, keyed by the Service's cluster IP and the endpoint's
    /// IP.
    ///
    /// A tenant can write an EndpointSlice that places any IP on any node. With the cluster IP in
    /// the key, such a false entry affects only the connections to that tenant's own Service.
    pub(super) endpoints: BTreeMap<(IpAddr, IpAddr), LostEnd>,
}

impl LostPods {
    /// `nodes` has the pod ranges of each unreachable node, `catalog` has every Service with its
    /// endpoints, and `machine` describes this node.
    pub fn new(nodes: &RangesByNode, catalog: &Catalog, machine: &NodeProperties) -> Self {
        let endpoints = endpoints_on(nodes, catalog);
        let mut ranges = Vec::new();
        for (node, pod_ranges) in nodes {
            for range in pod_ranges {
                if is_remote_pod_range(range, machine) {
                    ranges.push((*range, node.as_str().into()));
                }
            }
        }
        Self { ranges, endpoints }
    }

    /// Returns the lost end of a connection, if it has one.
    pub fn lost_end_of(&self, flow: &TcpFlow) -> Option<LostEnd> {
        // For a connection to a Service, `dialed` is the Service's IP and `server` the endpoint's.
        let server = flow.reply.source.ip();
        let client = flow.original.source.ip();
        let dialed = flow.original.destination.ip();
        if let Some(node) = self.node_with(server) {
            return Some(LostEnd {
                node,
                is_server: true,
                shows_pod_network_works: true,
            });
        }
        if let Some(end) = self.endpoints.get(&(dialed, server)) {
            return Some(end.clone());
        }
        let node = self.node_with(client)?;
        Some(LostEnd {
            node,
            is_server: false,
            shows_pod_network_works: true,
        })
    }

    /// Returns the unreachable node whose pod range contains `ip`.
    fn node_with(&self, ip: IpAddr) -> Option<Arc<str>> {
        let (_, node) = self.ranges.iter().find(|(range, _)| range.contains(&ip))?;
        Some(node.clone())
    }
}

/// Returns the Services' endpoints on `nodes`, keyed by the cluster IP and the endpoint's IP.
fn endpoints_on(nodes: &RangesByNode, catalog: &Catalog) -> BTreeMap<(IpAddr, IpAddr), LostEnd> {
    let mut endpoints = BTreeMap::new();
    for service in catalog.all.values() {
        for cluster_ip in service.cluster_ips() {
            let listed = service.endpoints(Family::of(cluster_ip));
            endpoints.extend(listed.filter_map(|endpoint| {
                let node_name = endpoint.node_name.as_ref()?;
                let pod_ranges = nodes.get(node_name)?;
                let endpoint_ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
                let end = LostEnd {
                    node: node_name.as_str().into(),
                    is_server: true,
                    // A node without pod ranges uses a CNI plugin. On other nodes, only
                    // `hostNetwork` pods use this entry, because `lost_end_of` tries the ranges
                    // first.
                    shows_pod_network_works: pod_ranges.is_empty(),
                };
                Some(((cluster_ip, endpoint_ip), end))
            }));
        }
    }
    endpoints
}

/// Whether `range` can be another node's pod range. It must be inside the cluster CIDR. It must not
/// contain the address of this node's pod bridge, or this node's own pods would count as lost.
fn is_remote_pod_range(range: &IpNet, machine: &NodeProperties) -> bool {
    let Some(bridge_ip) = machine.gateway(Family::of(range.addr())) else {
        return false;
    };
    let is_in_cluster = machine.cluster_cidr.iter().any(|cidr| cidr.contains(range));
    is_in_cluster && !range.contains(&bridge_ip)
}
