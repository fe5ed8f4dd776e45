//! Lookups, indexes and cached summaries of objects that several controllers share.

pub mod annotations;
pub mod mentions;
pub mod namespaces;
pub mod outline;
pub mod ownership;
pub mod pod_summary;
pub mod selectors;
pub mod summary;
pub(crate) mod time_index;
