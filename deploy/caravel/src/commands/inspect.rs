//! The commands that show the state of a cluster and its workloads.

pub mod doctor;
pub mod explain_pending;
pub mod logs;
pub mod ui;
