//! A parsed request: its resource and verb, options, selectors and media types.

pub(crate) mod context;
pub(crate) mod decoding;
pub(crate) mod freshness;
pub(crate) mod info;
pub(crate) mod negotiate;
pub mod offload;
pub(crate) mod options;
pub(crate) mod query;
pub(crate) mod selection;
pub(crate) mod target;
pub(crate) mod write_queue;
