//! Indexes and views that are derived from snapshots, and a count of the entries read.

pub(crate) mod field;
pub(crate) mod index;
pub(crate) mod view;
pub(crate) mod visits;
