//! NetworkPolicy on one machine: from policies, namespaces and pods to nftables rules.
//!
//! The [`Enforcer`] recompiles the namespaces that a change affects, and applies the difference.
//! Its tables are separate from the Services' table, and exist only while there is a NetworkPolicy.

mod bridge;
mod compile;
mod enforcer;
mod filter;
mod matches;
mod members;
mod proxy;
mod sets;
mod state;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use caravel_net::Cidrs;
use caravel_pod::policy_feed::{CLASS_PREFIX, Peer, SERVES_TRAEFIK};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use k8s_openapi::api::networking::v1::NetworkPolicy;

pub use enforcer::Enforcer;
pub use proxy::IngressProxy;

/// The name of the tables, in the families `ip`, `ip6` and `bridge`.
pub(crate) const TABLE: &str = "caravel-policy";

/// The cluster's objects that policies are evaluated against. Policies and pods are keyed by `namespace/name`.
///
/// Clones share their structure, so cloning is O(1) and comparing two versions visits only what differs.
#[derive(Clone, Debug, Default)]
pub struct ClusterObjects {
    pub policies: OrdMap<String, Arc<NetworkPolicy>>,
    /// The labels of each namespace. Entries whose keys start with [`CLASS_PREFIX`] stand for
    /// IngressClasses, and have no pods.
    pub namespaces: OrdMap<String, Arc<BTreeMap<String, String>>>,
    /// A [`Peer`] has the parts of a pod that a policy can match.
    pub pods: OrdMap<String, Arc<Peer>>,
}

impl ClusterObjects {
    /// Whether the built-in proxy serves the class `traefik`. A class of that name decides, and
    /// without one the built-in class does.
    fn serves_traefik(&self) -> bool {
        let class = |name: &str| self.namespaces.get(&format!("{CLASS_PREFIX}{name}"));
        let deciding = class("traefik").or_else(|| class("caravel"));
        deciding.is_some_and(|labels| labels.contains_key(SERVES_TRAEFIK))
    }
}

/// Returns the key range of a namespace's objects. `0` is the character after `/`.
fn keys_in(namespace: &str) -> Range<String> {
    format!("{namespace}/")..format!("{namespace}0")
}

/// Each key that differs, with its old and its new value.
fn differences<'a, T: PartialEq>(
    old: &'a OrdMap<String, T>,
    new: &'a OrdMap<String, T>,
) -> impl Iterator<Item = (&'a String, Option<&'a T>, Option<&'a T>)> {
    old.diff(new).map(|item| match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Update { old, new } => (old.0, Some(old.1), Some(new.1)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
    })
}

/// The properties of this node that the rules depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// The node's pod ranges. For an IP in these ranges, the field `pods` says which pod has it,
    /// because the API server's view may be outdated.
    pub ranges: Cidrs,
    /// Whether the node has the built-in pod network. With a CNI plugin instead, `ranges` only
    /// tells the IP families, and no rules are made for the bridge.
    pub is_builtin: bool,
    /// Every local pod that has an IP, by UID, with its IPs and its details: namespace, labels and
    /// ports. While the details are unknown (`None`), all traffic of the pod is denied.
    pub pods: BTreeMap<String, (Vec<IpAddr>, Option<Peer>)>,
    /// The node's DNS server, which policies select as the pod `k8s-app=kube-dns` of `kube-system`.
    pub dns: IpAddr,
    /// The node's load balancer for the API servers.
    pub api: SocketAddr,
    /// The addresses of the Service `default/kubernetes` and of its endpoints. A rule that allows
    /// one of them also allows `api`, through which pods really reach the API servers.
    pub api_service_addresses: Vec<SocketAddr>,
    /// The source addresses that host processes on other nodes use when they connect to this node's
    /// pods.
    pub nodes: Arc<BTreeSet<IpAddr>>,
    pub proxy: IngressProxy,
}

impl LocalNode {
    fn local_pods(&self) -> impl Iterator<Item = &Peer> {
        self.pods.values().filter_map(|(_, pod)| pod.as_ref())
    }

    /// Returns the local pods with known details that are missing in `other`, or that have
    /// different IPs, labels or ports there.
    fn pods_differing_from<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Peer> {
        let differing = self
            .pods
            .iter()
            .filter(|(uid, pod)| other.pods.get(*uid) != Some(pod));
        differing.filter_map(|(_, (_, pod))| pod.as_ref())
    }

    fn is_remote(&self, pod: &Peer) -> bool {
        // Tests count these calls to measure how much work a change causes.
        #[cfg(test)]
        tests::PODS_VISITED.set(tests::PODS_VISITED.get() + 1);
        !self.is_builtin || !pod.ips().any(|ip| self.ranges.contains(ip))
    }
}
