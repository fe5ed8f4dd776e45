//! The gRPC interface of a Caravel server, generated from `proto/`. Types and stubs only; no behaviour.

/// A header of `/readyz`'s answer: there ("true") where the server leads, so that balancers can spare it.
pub const LEADS: &str = "caravel-leads";

/// A header of `/readyz`'s response: the cluster's ID and generation, as `ID/GENERATION`.
pub const CLUSTER: &str = "caravel-cluster";

/// A header of `/readyz`'s response: the address that the request came from, by which a node notices NAT.
pub const SOURCE: &str = "caravel-source";

/// An annotation of the default ServiceCIDR. A node whose own [`node_settings`] differ from it calls `SignNode` for the current ones.
pub const NODE_SETTINGS: &str = "network.caravel.io/node-settings";

/// The same signal for `ClusterConfig.network`. Nodes of earlier releases compare the whole text of [`NODE_SETTINGS`].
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

        /// What this package is, as a `FileDescriptorSet`.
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
