//! Replication between servers: proposals, membership, elections, log retention, snapshot transfer,
//! and feature levels (versions of the log entry formats).

pub(crate) mod digests;
pub(crate) mod election;
pub(crate) mod forwarded;
pub mod generation;
pub(crate) mod level;
pub(crate) mod members;
pub(crate) mod peer;
pub(crate) mod propose;
pub(crate) mod required_level;
pub(crate) mod retention;
pub(crate) mod splice;
pub(crate) mod survey;
pub(crate) mod transfer;
pub mod wire;
