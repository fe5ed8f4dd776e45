//! Reads a node's WireGuard key, port and role from its Node object.

use std::net::IpAddr;

use caravel_net::node::{WIREGUARD_KEY, WIREGUARD_PORT, addresses};
use caravel_wireguard::PublicKey;
use k8s_openapi::api::core::v1::Node;

/// Normally, a node's internal IP is routed through WireGuard only after the node has proved that
/// it owns the IP, by answering a probe sent to that IP. This label waives that proof. A node
/// cannot set the label on itself.
const TRUSTED_ADDRESS: &str = "node-restriction.kubernetes.io/trusted-address";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";

/// A node as a member of the WireGuard mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub key: PublicKey,
    pub(crate) port: u16,
    pub(crate) external_ips: Vec<IpAddr>,
    pub(crate) is_server: bool,
    /// Whether the node has the label `TRUSTED_ADDRESS`.
    pub(crate) is_trusted: bool,
}

impl Member {
    pub fn of(node: &Node) -> Option<Self> {
        let annotations = node.metadata.annotations.as_ref()?;
        let label = |key| node.metadata.labels.as_ref()?.get(key);
        Some(Self {
            key: annotations.get(WIREGUARD_KEY)?.parse().ok()?,
            port: annotations.get(WIREGUARD_PORT)?.parse().ok()?,
            external_ips: addresses(node, "ExternalIP"),
            is_server: label(CONTROL_PLANE).is_some(),
            is_trusted: label(TRUSTED_ADDRESS).is_some_and(|value| value == "true"),
        })
    }
}
