//! The checks of a diagnosis. Each reads some kinds of objects, and reports those that are broken.

pub mod backups;
pub mod bindings;
pub mod certificates;
pub mod conditions;
pub mod ingresses;
pub mod jobs;
pub mod k3s;
pub mod network;
pub mod pods;
pub mod storage;
pub mod warnings;
pub mod workloads;
