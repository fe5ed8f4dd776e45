//! Reads the conditions, taints and zone of a Node.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition};

/// The namespace of the nodes' Leases.
pub const LEASES: &str = "kube-node-lease";
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// The labels for a node's region. Here and in `ZONE`, the deprecated label comes first and takes
/// precedence.
const REGION: [&str; 2] = [
    "failure-domain.beta.kubernetes.io/region",
    "topology.kubernetes.io/region",
];
const ZONE: [&str; 2] = [
    "failure-domain.beta.kubernetes.io/zone",
    "topology.kubernetes.io/zone",
];

pub fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status
        .as_ref()?
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == kind)
}

/// When the node got the `NoExecute` taint for being not ready or unreachable, if it has one.
pub fn evicting_since(node: &Node) -> Option<Timestamp> {
    let taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    let ours = taints.filter(|taint| {
        taint.effect == "NoExecute" && matches!(taint.key.as_str(), NOT_READY | UNREACHABLE)
    });
    ours.map(|taint| {
        let added = taint.time_added.as_ref();
        added.map_or(Timestamp::UNIX_EPOCH, |time| time.0)
    })
    .max()
}

/// The region and the zone, from a node's labels. `label` returns the value of a label.
pub fn zone_of<'a>(label: impl Fn(&str) -> Option<&'a str>) -> [&'a str; 2] {
    [REGION, ZONE].map(|keys| keys.into_iter().find_map(&label).unwrap_or_default())
}
