//! The flags of the daemons: the server, the node, and the helper processes that a node starts.

pub mod acme;
pub mod audit;
pub mod cluster_wide;
pub mod cni;
pub mod eviction;
pub mod fencing;
pub mod image_flags;
pub mod metrics;
pub mod node;
pub mod resident;
pub mod sign_in;
pub mod snapshot_s3;
