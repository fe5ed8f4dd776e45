//! Backs up, restores and moves a node's local volumes with the programs restic and GNU tar (ADR
//! 92). The control plane's leader sends each step to the node as a *job*.
//!
//! A job blocks its thread. It never replaces a volume's files: a restore or an import creates a new directory.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod backup;
mod context;
mod copy;
mod error;
mod group;
mod jobs;
mod program;
mod restic;
mod spawn;
mod verify;
mod volume;

pub use context::{Control, Node};
pub use error::JobError;
pub use jobs::Jobs;
pub use program::init;
pub use restic::snapshot;
pub use volume::pause;
