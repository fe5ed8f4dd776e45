//! The commands for the servers' datastore: its members, its snapshots and its repair.

pub mod cluster_reset;
pub mod datastore;
pub mod member;
pub mod snapshot;
