//! Network facts that servers, nodes and tools must interpret alike: IP families, the cluster's
//! CIDRs, a node's network annotations, and the status of the built-in load balancer. No I/O.

pub mod balancer;
mod cidrs;
pub mod external;
mod family;
pub mod ingress_identity;
pub mod node;
mod pool;
mod port;
mod resolv;

pub use cidrs::{Cidrs, CidrsError, nth};
pub use family::{Family, host_port, number};
pub use pool::{Pool, PoolError};
pub use port::Port;
pub use resolv::{Nameserver, ResolvConf};

/// The label of an EndpointSlice that names its Service.
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// An annotation on the EndpointSlices of a Service that is scaled to zero when idle, and scaled up
/// again when a request arrives (ADR 62). Its value is [`AWAKE`] or [`ASLEEP`].
pub const SCALE_TO_ZERO: &str = "caravel.io/scale-to-zero";
pub const AWAKE: &str = "awake";
/// The Service's pods are deleted or about to be stopped, and get no new requests.
pub const ASLEEP: &str = "asleep";
