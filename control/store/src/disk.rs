//! Local persistence: record formats, encryption at rest, the disk thread, and recovery at start.
//!
//! The modules below use these terms:
//!
//! - A *record* is one encrypted value on disk: a log entry, an object, or an item of Raft's
//!   metadata.
//! - The *applied record* names the log entry up to which the objects on disk are complete.
//! - A *generation* is one full set of objects. Installing a Raft snapshot writes a new generation,
//!   and then switches to it. It is unrelated to a cluster's generation, which counts restores.
//! - A *turn* is one batch of jobs on the disk thread, with at most one final flush.
//! - A *step* is a small amount of background work between two turns.

pub(crate) mod backend;
pub(crate) mod disk_space;
pub(crate) mod durable;
pub(crate) mod encryption;
pub(crate) mod guard;
pub(crate) mod io;
pub mod keys;
pub(crate) mod open;
pub(crate) mod record;
pub(crate) mod repair;
