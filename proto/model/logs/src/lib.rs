//! The types of pod log search that clients, servers and nodes share: the query, its limits and the
//! results (ADR 68). This crate does no I/O.

mod escapes;
mod newest;
mod pattern;
mod query;
mod results;
pub mod wire;
mod workload;

pub use escapes::without_colours;
pub use newest::Newest;
pub use pattern::{Matcher, Pattern, PatternError};
pub use query::{ALL_PODS, BadQuery, DEFAULT_LINES, MAX_LINES, Query};
pub use results::{FailedNode, Limit, Line, MAX_BYTES, Results, Stream, Truncated};
pub use workload::{BadWorkload, Owner, Workload};
