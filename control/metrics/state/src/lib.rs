//! `/metrics/state`: the state of objects as series, under the names and labels of kube-state-metrics.
//!
//! Written from one snapshot on each request; nothing is kept in between. Objects are read as JSON, so that a scrape does not
//! push the controllers' objects out of the store's cache of decoded ones. Labels, annotations and Secrets are never shown.

mod cluster;
mod kinds;
mod page;
mod pods;
mod render;
mod workloads;

pub use render::{page, with_snapshot};
