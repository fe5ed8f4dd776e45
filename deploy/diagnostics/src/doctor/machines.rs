//! The parts of `caravel doctor` that examine servers and nodes, and the daemons on them.

pub(crate) mod addresses;
pub(crate) mod clocks;
pub(crate) mod components;
pub(crate) mod daemons;
pub(crate) mod node_remedies;
pub(crate) mod orphaned_volumes;
pub mod quorum;
pub(crate) mod stock_kubelets;
pub(crate) mod tunnels;
pub(crate) mod warnings;
