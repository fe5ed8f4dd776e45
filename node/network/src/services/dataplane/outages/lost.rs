//! Finds the *lost* end of a TCP connection, which is the end (client or server) that is a pod on
//! an unreachable node. The other end is the *survivor*. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use caravel_net::Family;
use ipnet::IpNet;

use super::Ranges;
use crate::services::dataplane::conntrack::{TcpFlow, Tuple};
use crate::services::{Catalog, Machine};

#[derive(Clone)]
pub(in crate::services) struct LostEnd {
    pub node: Arc<str>,
    pub is_server: bool,
    /// Whether packets from this end show that the node's pods can be reached. On the built-in
    /// network, the packets of a `hostNetwork` pod do not show that, because they take a different
    /// path from pod traffic.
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
        flow.packets[usize::from(self.is_server)]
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
    pub fn new(nodes: &Ranges, catalog: &Catalog, machine: &Machine) -> Self {
        let mut endpoints = BTreeMap::new();
        for service in catalog.all.values() {
            for cluster_ip in service.cluster_ips() {
                let listed = service.endpoints(Family::of(cluster_ip));
                endpoints.extend(listed.filter_map(|endpoint| {
                    let (node, ranges) = nodes.get_key_value(endpoint.node_name.as_ref()?)?;
                    let end = LostEnd {
                        node: node.as_str().into(),
                        is_server: true,
                        // On the built-in network, the node has pod ranges, and `Self::end` tries
                        // those first. It uses this entry only for an endpoint outside them, which
                        // is a `hostNetwork` pod, so the flag is false. With a CNI plugin there are
                        // no ranges. Ordinary pods are then found here too, so the flag is true.
                        shows_pod_network_works: ranges.is_empty(),
                    };
                    Some(((cluster_ip, endpoint.addresses.first()?.parse().ok()?), end))
                }));
            }
        }
        // Use only ranges that are inside the cluster CIDR and do not contain this node's bridge
        // address.
        let is_remote = |range: &&IpNet| {
            let own = machine.gateway(Family::of(range.addr()));
            machine.cluster_cidr.iter().any(|all| all.contains(*range))
                && own.is_some_and(|own| !range.contains(&own))
        };
        let mut ranges = Vec::new();
        for (node, all) in nodes {
            let remote = all.iter().filter(is_remote);
            ranges.extend(remote.map(|range| (*range, node.as_str().into())));
        }
        Self { ranges, endpoints }
    }

    /// Returns the lost end of a connection, if it has one.
    pub fn end(&self, flow: &TcpFlow) -> Option<LostEnd> {
        let in_range = |ip: IpAddr, is_server| {
            let (_, node) = self.ranges.iter().find(|(range, _)| range.contains(&ip))?;
            Some(LostEnd {
                node: node.clone(),
                is_server,
                shows_pod_network_works: true,
            })
        };
        let server = flow.reply.source.ip();
        let listed = (flow.original.destination.ip(), server);
        in_range(server, true)
            .or_else(|| self.endpoints.get(&listed).cloned())
            .or_else(|| in_range(flow.original.source.ip(), false))
    }
}
