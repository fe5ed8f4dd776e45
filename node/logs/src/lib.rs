//! Keeps the logs of deleted pods and earlier container runs, and searches them with those of running pods (ADR 68).
//!
//! The archive and its searches block on files. Their callers decide on which threads they run.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod archive;
mod files;
mod kept_logs;
mod paths;
mod quota;
mod record;
mod search;
#[cfg(test)]
mod testing;

pub use archive::{Archive, DIRECTORY, Retention};
pub use kept_logs::KeptLogs;
pub use paths::{log_directory, log_link};
pub use record::PodRecord;
pub use search::{QueryError, Search};
