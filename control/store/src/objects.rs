//! The stored objects in memory: the state that transactions change, and the snapshots and indexes
//! through which it is read.

pub mod catalog;
pub mod entry;
pub mod query;
pub mod snapshot;
pub mod state;
pub mod stubs;
pub mod txn;
pub(crate) mod urgency;
pub mod usage;
