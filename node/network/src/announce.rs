//! Addresses that move between the machines of a segment: those of load balancers, and the API's.
//!
//! The owner of an address advertises it in an Ethernet broadcast, and another machine takes over when that stops, much as in VRRP.
//! The election needs no server and no port, and it uses the same wire as the ARP and NDP that it decides about. See ADR 23.

mod election;
mod frames;
mod speaker;
mod wire;

pub use election::Fitness;
pub use speaker::{Announcements, Delivery, announce};
