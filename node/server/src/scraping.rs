//! Collects the custom metrics of this node's pods, and their rises of load, for the leader.
//!
//! Nothing is collected unless a server requests it; none does if a Prometheus is the source of the cluster's metrics.
//! `caravel_scrape` selects the targets, parses their responses and stores the samples.

mod cpu;
mod fetch;
mod ingress;
pub(crate) mod load;
pub(crate) mod recorder;
mod reports;
mod schedule;
pub(crate) mod scraper;
mod traffic;
