//! Keeps the logs of deleted pods and earlier container runs, and searches them with those of running pods (ADR 68).
//!
//! Everything here blocks on files. The agent decides on which threads it runs.

mod archive;
mod files;
mod quota;
mod record;
mod search;
#[cfg(test)]
mod testing;

pub use archive::{Archive, DIRECTORY, Retention};
pub use record::PodRecord;
pub use search::Search;
