//! The nftables rules that implement the features of Services and host ports, as data. Nothing here
//! calls the kernel.

pub mod affinity;
pub mod base;
pub mod dns;
pub mod host_ports;
pub mod loopback;
pub mod picker;
pub mod ruleset;
pub mod sources;
