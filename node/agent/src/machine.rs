//! The tasks that manage the machine and its Node object: registration, status, Lease, readiness
//! and shutdown.

pub(crate) mod annotations;
mod clone_guard;
mod cloud_provider;
pub(crate) mod component_health;
mod extended_resources;
mod gate;
pub(crate) mod lease;
pub(crate) mod leftovers;
pub(crate) mod node_status;
pub(crate) mod permissions;
pub(crate) mod pod_cgroup;
mod refused_labels;
pub(crate) mod registrar;
pub(crate) mod registration;
pub(crate) mod reload;
pub(crate) mod runtime_check;
pub(crate) mod shutdown;
pub(crate) mod status_reporter;
