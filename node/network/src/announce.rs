//! Virtual IPs that fail over between the machines of a layer 2 segment: those of load balancers,
//! and the virtual IP of the API servers.
//!
//! The owner of an address advertises it in an Ethernet broadcast, and another machine takes over
//! when that stops, much as in VRRP. The election needs no API server and no open port, and it runs
//! on the same link as the ARP and NDP replies that depend on it. See ADR 23.

mod election;
mod frames;
mod speaker;
mod wire;

pub use election::Fitness;
pub use speaker::{Announcements, Delivery, announce};
