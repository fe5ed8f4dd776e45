//! The network facts that servers, nodes and tools must read in the same way: IP families, a cluster's ranges, what a node publishes
//! of its place in the network, and the marks of the built-in load balancer. Pure.

pub mod balancer;
mod cidrs;
pub mod external;
mod family;
pub mod node;
mod pool;
mod port;
mod resolv;

pub use cidrs::{Cidrs, nth};
pub use family::{Family, host_port, number};
pub use pool::Pool;
pub use port::Port;
pub use resolv::{Nameserver, ResolvConf};

/// On an EndpointSlice: the name of its Service.
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
