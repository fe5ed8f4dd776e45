//! Matches the packets of the Ingress proxies, which are not pods. This module does no I/O.
//!
//! A policy applies to this node's proxy as it does to those of other nodes. All other packets that
//! the node itself sends, such as probes, are not filtered.

use std::net::IpAddr;

use caravel_net::ingress_identity::TTL;
use caravel_net::{Cidrs, Family, number};

use crate::nftables::ranges::Ranges;

/// The facts by which the rules recognize and admit this node's proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IngressProxy {
    /// The proxy's user ID, or `None` if it has no user of its own.
    pub user: Option<u32>,
    /// The node's own addresses.
    pub node_ips: Vec<IpAddr>,
    /// The ranges of all pods of the cluster.
    pub cluster_cidr: Cidrs,
}

impl IngressProxy {
    /// Returns the match for every packet that this node's proxy sends. The user is preferred to
    /// the TTL, because a host's default TTL may equal the proxy's.
    pub(super) fn sender(&self, family: Family) -> String {
        match self.user {
            Some(user) => format!("meta skuid {user} "),
            None => format!(
                "meta l4proto tcp fib saddr type local {} {TTL} ",
                ttl(family)
            ),
        }
    }

    /// Returns the matches for the proxies that one ingress rule admits. `is_selected` says whether
    /// a selector of the rule matches the proxy's labels, and `blocks` are the rule's `ipBlock`s.
    ///
    /// Another node's proxy is recognized by that node's source address and the maximum TTL. The
    /// address alone is not enough: packets that a node only forwards can have it too.
    pub(super) fn matches(
        &self,
        family: Family,
        is_selected: bool,
        blocks: &Ranges,
    ) -> Vec<String> {
        let has_all_pods = self
            .cluster_cidr
            .of(family)
            .is_some_and(|pods| blocks.covers(number(pods.network()), number(pods.broadcast())));
        let (sender, ttl) = (self.sender(family), ttl(family));
        let mut matches = Vec::new();
        if is_selected || has_all_pods {
            let source = match family {
                Family::V4 => "ip saddr",
                Family::V6 => "ip6 saddr",
            };
            // This node has already decremented the TTL of a packet that it forwards.
            matches.push(format!("{source} @nodes {ttl} {} ", TTL - 1));
            matches.push(format!("{sender}{ttl} {TTL} "));
        }
        // Pods on other nodes see this node's IP, and local pods see the address of their bridge.
        // A block with the node's IP admits the proxy to both.
        let node_ip = family.find(self.node_ips.iter().copied());
        if !has_all_pods && node_ip.is_some_and(|ip| blocks.contains(number(ip))) {
            matches.push(sender);
        }
        matches
    }
}

fn ttl(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip ttl",
        Family::V6 => "ip6 hoplimit",
    }
}
