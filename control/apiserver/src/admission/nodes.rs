//! The admission plugins that restrict what a node may write, and that check Node objects.

pub mod node;
pub mod node_addresses;
pub mod pod_ranges;
pub mod wireguard_keys;
