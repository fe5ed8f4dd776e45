//! The scheduler's view of pods and nodes, parsed once and updated incrementally.

pub mod affinity;
pub mod budgets;
pub mod cluster;
pub(crate) mod csi;
pub mod deadline;
pub mod groups;
pub mod listed;
pub mod peers;
pub mod pod;
pub mod pod_info;
pub mod policies;
pub mod resources;
