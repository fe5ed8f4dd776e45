//! The gRPC interface of a Caravel server, generated from `proto/`. This crate also has the names
//! of a few headers and annotations that servers and nodes share.

/// A header of `/readyz`'s response, which is present ("true") if the server is the leader. Load
/// balancers then prefer the other servers.
pub const LEADS: &str = "caravel-leads";

/// A header of `/readyz`'s response, as `ID/GENERATION`: the cluster's ID, and a number that each
/// restore or reset of the cluster raises.
pub const CLUSTER: &str = "caravel-cluster";

/// A header of `/readyz`'s response: the address that the request came from. A node compares it
/// with its own address to detect NAT.
pub const SOURCE: &str = "caravel-source";

/// An annotation of the default ServiceCIDR, with the cluster's current network settings. If a
/// node's own [`node_settings`] differ from this value, the node calls `SignNode` to get the new
/// ones.
pub const NODE_SETTINGS: &str = "network.caravel.io/node-settings";

/// An annotation like [`NODE_SETTINGS`], for `ClusterConfig.network`. It is separate because nodes
/// of earlier releases compare the whole text of [`NODE_SETTINGS`], so nothing can be added there.
pub const NODE_NETWORK: &str = "network.caravel.io/node-network";

/// The value of [`NODE_SETTINGS`].
#[must_use]
pub fn node_settings(cluster_cidr: &str, service_cidr: &str, domain: &str) -> String {
    format!("cluster-cidr={cluster_cidr} service-cidr={service_cidr} cluster-domain={domain}")
}

pub mod cluster {
    pub mod v1 {
        #![allow(clippy::all, clippy::pedantic)]
        tonic::include_proto!("caravel.cluster.v1");

        /// The encoded `FileDescriptorSet` of this package, for gRPC reflection.
        pub const DESCRIPTION: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/cluster.bin"));
    }
}

/// gRPC's standard error details, from the package `google.rpc`.
pub mod details {
    #![allow(clippy::all, clippy::pedantic)]
    tonic::include_proto!("google.rpc");

    pub use prost_types::{Any, Duration};
}

pub mod peer {
    pub mod v1 {
        #![allow(clippy::all, clippy::pedantic)]
        tonic::include_proto!("caravel.peer.v1");
    }
}
