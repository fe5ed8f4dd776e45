//! Data that is derived from the stored objects to serve queries: field values, indexes, and views
//! (aggregates over all objects of a kind). `visits` counts the objects that a query reads.

pub(crate) mod field;
pub(crate) mod index;
pub(crate) mod view;
pub(crate) mod visits;
