//! The `/stats` and `/metrics` endpoints of the node.

pub(crate) mod cadvisor;
pub(crate) mod disks;
pub mod network_use;
pub(crate) mod node_use;
pub(crate) mod open_files;
pub(crate) mod probes;
pub mod rates;
pub(crate) mod resource_metrics;
pub(crate) mod scraped;
pub(crate) mod summary;
pub(crate) mod usage;
pub(crate) mod volume_stats;
pub mod walks;
