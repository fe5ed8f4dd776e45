//! The handlers for health, introspection, logs, images, volumes and upgrades.

pub(crate) mod container_logs;
pub(crate) mod health;
pub(crate) mod images;
pub(crate) mod introspection;
pub(crate) mod log_search;
pub(crate) mod running;
pub(crate) mod shares;
pub(crate) mod system_logs;
pub(crate) mod upgrade;
pub(crate) mod volume_jobs;
pub(crate) mod volume_list;
pub(crate) mod volumes;
