//! The summary of a Node that the controller for LoadBalancer Services works with: only the fields
//! that it reads.

use std::collections::BTreeSet;
use std::net::IpAddr;

use caravel_ingress_rules::shared_ports::NODE_FEATURE;
use caravel_net::{Family, Port, node};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use crate::query::summary::Summary;

#[derive(PartialEq)]
pub(super) struct NodeNetwork {
    pub name: String,
    /// Whether Services may be published on the node's addresses.
    pub is_usable: bool,
    /// Whether a label keeps the node from serving load balancers.
    pub is_excluded: bool,
    /// At most one address of each IP family.
    pub public_addresses: Vec<IpAddr>,
    pub internal_addresses: Vec<IpAddr>,
    /// The node's network segments: the CIDRs that it reaches without a router.
    pub segments: Vec<IpNet>,
    pub ports_in_use: BTreeSet<Port>,
    /// Whether the node's proxy can share a port between Ingresses and a Gateway. The proxy of
    /// release 0.4.0 cannot.
    pub shares_ports: bool,
}

impl Summary for NodeNetwork {
    type Kind = Node;

    fn of(node: &Node) -> Option<Self> {
        let segments = node::segments(node);
        let public = Family::BOTH.map(|family| node::public_address(node, family));
        let mut features = node
            .status
            .iter()
            .flat_map(|status| &status.declared_features)
            .flatten();
        Some(Self {
            name: node.metadata.name.clone()?,
            // A node that reports no segments runs an older release, which would take a port
            // without checking that it is free.
            is_usable: node::is_ready(node) && !node::is_excluded(node) && segments.is_some(),
            is_excluded: node::is_excluded(node),
            public_addresses: public.into_iter().flatten().collect(),
            internal_addresses: node::addresses(node, "InternalIP"),
            segments: segments.unwrap_or_default(),
            ports_in_use: node::ports_in_use(node),
            shares_ports: features.any(|feature| feature == NODE_FEATURE),
        })
    }
}
