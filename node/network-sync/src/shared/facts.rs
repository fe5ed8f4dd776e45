//! The observations that the network components publish for each other. A *component* is one of the
//! daemon's supervised loops, and its observations survive its restart.
//!
//! Each node has a pod range, such as 10.42.1.0/24. In the built-in network, the node's pods are
//! attached to a Linux bridge, which has the first address of that range, 10.42.1.1. That *bridge
//! address* is the pods' gateway. Other nodes reach it in the same way as they reach the pods.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use caravel_net::Cidrs;
use caravel_network::encryption::{Answers, BridgeAddresses};
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::watch;

#[derive(Default)]
pub(crate) struct Facts {
    /// The machine's addresses that the Node does not list, including 127.0.0.1. Node ports, host
    /// ports, load balancers and Ingresses are served on these addresses too.
    pub unlisted_addresses: watch::Sender<Vec<IpAddr>>,
    /// The next hops of the routes to the other nodes' pods. When another node itself, rather than
    /// one of its pods, sends a packet to a local pod, the source is one of these addresses.
    pub next_hops: watch::Sender<Arc<BTreeSet<IpAddr>>>,
    /// The node's `podCIDRs`.
    pub pod_ranges: watch::Sender<Option<Cidrs>>,
    /// With a CNI plugin, a copy of `pod_ranges` if this machine has the first address of each
    /// range, such as 10.42.1.1. The Service rules then serve DNS at those addresses. It is `None`
    /// otherwise, because the plugin may give such an address to a pod.
    pub ranges_with_local_gateway: watch::Sender<Option<Cidrs>>,
    /// Whether a CNI plugin has put a pod on a Linux bridge.
    pub has_plugin_bridge: AtomicBool,
    /// The ranges of cluster IPs.
    pub service_ranges: watch::Sender<BTreeSet<IpNet>>,
    /// Whether pod traffic between nodes uses WireGuard.
    pub encrypts: watch::Sender<bool>,
    /// The bridge addresses at which Services reach the `hostNetwork` pods of the nodes whose own
    /// IP is not routed through WireGuard. Traffic to a bridge address is always encrypted. The
    /// value is `None` until the node's network links have been reconciled once.
    pub bridge_addresses: watch::Sender<Option<Arc<BridgeAddresses>>>,
    /// The addresses at which the other nodes have responded to WireGuard's pings. A response
    /// proves that the node owns the IP, which is then routed through WireGuard.
    pub wireguard_answers: watch::Sender<Arc<Answers>>,
    /// The nodes that no longer answer this node's probes. The Service rules avoid their pods.
    pub unreachable_nodes: watch::Sender<Arc<BTreeSet<String>>>,
    /// A request to take these nodes out of `unreachable_nodes`. Their pods still exchange packets
    /// with this node, for example because a firewall drops only the probes. The component for the
    /// Service rules fills this set, and the probing component empties it.
    pub wrongly_unreachable_nodes: Mutex<BTreeSet<String>>,
}

/// Sets the value, and returns whether it changed. Subscribers are woken only by a change.
pub(crate) fn publish<T: PartialEq>(sender: &watch::Sender<T>, new: T) -> bool {
    sender.send_if_modified(|old| {
        let is_changed = *old != new;
        *old = new;
        is_changed
    })
}
