//! How this node reaches the pods of other nodes: direct routes, VXLAN and WireGuard, and the probes
//! that detect an unreachable node.

pub mod encryption;
pub mod liveness;
pub mod member;
pub mod routes;
pub mod tunnel;
