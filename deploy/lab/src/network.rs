//! The network between the hosts of a lab (a test cluster on one machine): its subnet, links, DNS
//! and NAT, and its connection to this machine.

pub mod balance;
pub mod cni;
pub mod links;
pub mod nat;
pub mod resolver;
pub mod subnet;
