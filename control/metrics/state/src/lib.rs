//! Serves `/metrics/state`: the state of objects as Prometheus series, with the names and labels of
//! kube-state-metrics.
//!
//! Each request renders one snapshot of the datastore, and nothing is cached. Objects are parsed as
//! plain JSON, so that a scrape does not evict the controllers' objects from the store's cache of
//! decoded objects. Labels, annotations and Secrets are never shown.

mod cluster;
mod kinds;
mod page;
mod pods;
mod render;
mod workloads;

pub use render::{page, with_snapshot};
