//! The data types for a part of the Services' nftables table, such as the rules of one Service.
//!
//! A *destination* is a protocol, address and port of a Service, or a protocol and a node port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The endpoints of each UDP destination. The key of a node port has the unspecified IP address.
pub type UdpRoutes = BTreeMap<SocketAddr, Arc<UdpEndpoints>>;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct UdpEndpoints {
    pub(crate) usable: BTreeSet<SocketAddr>,
    /// The endpoints that get no new traffic because their node is unreachable. If all endpoints
    /// are on unreachable nodes, they are used anyway, and this set is empty.
    pub(crate) avoided: BTreeSet<SocketAddr>,
}

/// The way in which a Service uses a destination. If several Services claim the same destination,
/// the Service whose role is listed first here gets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// The cluster IP.
    Cluster,
    NodePort,
    /// A load balancer's address.
    Balancer,
    /// One of `spec.externalIPs`.
    External,
    /// A load balancer on one of this machine's addresses that is not listed in its Node object.
    UnlistedBalancer,
}

/// Identifies the chain and the map that pick a random endpoint. All destinations with `count`
/// endpoints share that chain and map.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Picker {
    /// Whether the picker is for node ports, whose map keys have no address.
    pub is_node_port: bool,
    /// Whether the picker has only this node's endpoints, for the traffic policy `Local`.
    pub local: bool,
    pub count: usize,
}

/// Identifies a chain for session affinity. A namespace's destinations share one such chain if they
/// have the same affinity timeout and the same number of endpoints.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sticky {
    pub namespace: String,
    pub seconds: i32,
    pub picker: Picker,
}

/// An nftables object that many Services may need. It exists once, and is reference-counted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shared {
    Picker(Picker),
    Sticky(Sticky),
    /// Like `Picker`, but for session affinity: picks the endpoint IP for a new client.
    Draw(Picker),
    /// The map in which a namespace's Services remember their clients.
    Affinity(String),
    /// An element of the set of cluster IPs. It is shared because a deleted Service and a new one
    /// may have the same cluster IP for a moment.
    ClusterIp(IpAddr),
    /// A local pod that is an endpoint. Its connections to itself through a Service are
    /// masqueraded.
    Hairpin(IpAddr),
    /// A cluster IP, or an address from a load balancer pool. Connections to its unused ports are
    /// refused.
    Virtual(IpAddr),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RuleSet {
    /// The rules of each regular (not base) chain, by the chain's name.
    pub chains: BTreeMap<String, Vec<String>>,
    /// The declarations of sets and maps, except those that the table always has.
    pub sets: BTreeMap<String, String>,
    /// The keys and values of each set or map, by its name. A set's values are empty.
    pub elements: BTreeMap<String, BTreeMap<String, String>>,
    pub shared: BTreeSet<Shared>,
    /// The valid endpoints of UDP flows.
    pub udp: UdpRoutes,
}

impl RuleSet {
    pub fn element(&mut self, set: &str, key: String, value: impl Into<String>) {
        let elements = self.elements.entry(set.to_owned()).or_default();
        elements.insert(key, value.into());
    }

    /// Adds the contents of `other`, whose chains and sets must have new names. `other.shared` is
    /// dropped, because the caller counts the users of shared objects itself.
    pub fn merge(&mut self, other: Self) {
        self.chains.extend(other.chains);
        self.sets.extend(other.sets);
        self.udp.extend(other.udp);
        for (set, elements) in other.elements {
            self.elements.entry(set).or_default().extend(elements);
        }
    }
}
