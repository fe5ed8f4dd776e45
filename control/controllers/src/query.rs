//! Indexes and views that several controllers share.

pub mod namespaces;
pub mod ownership;
pub mod selectors;
pub mod summary;
pub(crate) mod time_index;
