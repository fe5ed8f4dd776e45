//! The configuration that the node's daemon writes for the WireGuard process, and the status that
//! the process reports back. Both are JSON files in the run directory.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::PublicKey;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Implementation {
    Kernel,
    UserSpace,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    pub implementation: Implementation,
    /// The index of the tunnel's network interface. It changes if the interface is created again.
    pub link: u32,
    /// This node's public key.
    pub key: PublicKey,
    pub port: u16,
    /// Datagrams from these ranges are ignored, so that the tunnel never runs inside itself.
    pub pod_ranges: Vec<IpNet>,
    pub peers: Vec<Peer>,
}

impl Config {
    /// If this returns true, the WireGuard process can apply `other` without a restart.
    pub(crate) fn equals_except_peers(&self, other: &Self) -> bool {
        let device = |config: &Self| (config.implementation, config.link, config.key, config.port);
        device(self) == device(other) && self.pod_ranges == other.pod_ranges
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Peer {
    pub name: String,
    pub key: PublicKey,
    /// The addresses at which the peer may be reachable, the preferred one first.
    pub endpoints: Vec<SocketAddr>,
    /// WireGuard's allowed IPs: the destinations routed to the peer, and the sources accepted from
    /// it.
    pub allowed_ips: Vec<IpNet>,
    /// Whether the peer is a control-plane node. Such nodes are preferred as *relays*, which
    /// forward traffic between nodes that cannot reach each other.
    pub is_server: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub implementation: Implementation,
    pub peers: Vec<PeerStatus>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    pub name: String,
    /// How traffic currently reaches the peer.
    pub path: Option<Path>,
    /// Those of the peer's `endpoints` at which the peer has answered a ping. An endpoint is
    /// removed if another peer later answers at it.
    pub verified: BTreeSet<SocketAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Path {
    Direct(SocketAddr),
    /// Through a relay: the node with this name.
    Relayed(String),
}
