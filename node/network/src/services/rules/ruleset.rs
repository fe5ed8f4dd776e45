//! Defines [`RuleSet`], which is a part of the Services' nftables table, such as the rules of one
//! Service.
//!
//! A *destination* is a protocol, address and port of a Service, or a protocol and a node port. Its
//! packets are sent to one of two kinds of chain, which many destinations share:
//!
//! - Without session affinity, a [`Picker`] DNATs to a random endpoint.
//! - With session affinity, an [`AffinityChain`] looks up the client's endpoint in the map
//!   [`Shared::AffinityClients`]. For a new client, it first lets a [`Shared::AffinityPicker`]
//!   choose one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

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
    /// Adds an element to the set or map named `set`.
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

/// An nftables object that many Services may need. It exists once, and is reference-counted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shared {
    Picker(Picker),
    AffinityChain(AffinityChain),
    /// A chain and a map, such as `draw/2`, that pick a random endpoint IP for a new client. Unlike
    /// a `Picker`, they leave the DNAT to the `AffinityChain`.
    AffinityPicker(Picker),
    /// The map `affinity/NAMESPACE`, which remembers the endpoint IP of each client. The string is
    /// the namespace.
    AffinityClients(String),
    /// An element of the set `clusterips`. Connections to it from outside the pod range are
    /// masqueraded. It is shared because a deleted Service and a new one may have the same cluster
    /// IP for a moment.
    ClusterIp(IpAddr),
    /// An element of the set `hairpins`: a local pod that is an endpoint. Its connections to itself
    /// through a Service are masqueraded.
    Hairpin(IpAddr),
    /// An element of the set `virtualips`: an address that belongs to no machine, so that
    /// connections to the ports that no Service has there are rejected.
    RejectsUnusedPorts(IpAddr),
}

/// Identifies a chain and a map that pick a random endpoint. For example, all destinations with two
/// endpoints share the picker `pick/2`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Picker {
    /// Whether the picker is for node ports, whose map keys have no address.
    pub is_node_port: bool,
    /// Whether the picker has only this node's endpoints, for the traffic policy `Local`.
    pub local: bool,
    /// The number of endpoints.
    pub count: usize,
}

/// Identifies a chain that sends a client to the endpoint that it used before, such as
/// `sticky/2/NAMESPACE/10800s`. A namespace's destinations share the chain if they have the same
/// affinity timeout (`seconds`) and the same number of endpoints.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AffinityChain {
    pub namespace: String,
    pub seconds: i32,
    pub picker: Picker,
}

/// The kind of a Service's address. If several Services claim the same destination, the kind that
/// is listed first here wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressKind {
    ClusterIp,
    /// The unspecified address (0.0.0.0 or `::`), which stands for a node port.
    NodePort,
    /// A load balancer's address.
    Balancer,
    /// One of `spec.externalIPs`.
    ExternalIp,
    /// A load balancer on one of this machine's addresses that is not listed in its Node object.
    UnlistedBalancer,
}

/// The endpoints of each UDP destination. The key of a node port has the unspecified IP address.
pub type UdpRoutes = BTreeMap<SocketAddr, Arc<UdpEndpoints>>;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct UdpEndpoints {
    pub(crate) usable: BTreeSet<SocketAddr>,
    /// The endpoints that get no new traffic because their node is unreachable. If all endpoints
    /// are on unreachable nodes, they are used anyway, and this set is empty.
    pub(crate) avoided: BTreeSet<SocketAddr>,
}
