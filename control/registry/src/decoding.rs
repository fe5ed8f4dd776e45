//! Decodes a request's JSON into a typed object as Go does, within a memory budget.

pub(crate) mod decode;
pub(crate) mod fields;
pub(crate) mod footprint;
pub mod lenient;
pub mod round_trip;
mod single_pass;
