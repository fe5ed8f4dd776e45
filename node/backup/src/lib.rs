//! Backs up, restores and moves a node's local volumes with the programs restic and GNU tar (ADR
//! 92). The control plane's leader sends each step to the node as a *job*.
//!
//! A job blocks its thread. It never replaces a volume's files: a restore or an import creates a new directory.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod backup;
mod capture;
mod checksum;
mod complaint;
mod context;
mod copy;
mod damage;
mod directory;
mod error;
pub mod init;
mod jobs;
mod listing;
mod losses;
pub mod pause;
mod process;
mod program;
mod repair;
mod repository;
mod restic;
mod scan;
pub mod snapshot;
mod spawn;
mod verify;
mod view;

pub use context::{Control, Node};
pub use error::JobError;
pub use jobs::Jobs;
