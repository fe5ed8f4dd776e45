//! The strategies of the built-in kinds, with one module for each API group or area. A strategy
//! defines the defaults, the validation and the update rules of one kind.

pub mod admissionregistration;
pub mod aggregation;
pub mod apps;
pub mod autoscaling;
pub mod batch;
pub mod certificates;
pub mod coordination;
pub mod core;
pub mod devices;
pub mod discovery;
pub mod events;
pub mod extension;
pub mod flowcontrol;
pub mod networking;
pub mod policy;
pub mod rbac;
pub mod storage;
