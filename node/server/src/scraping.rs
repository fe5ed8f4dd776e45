//! Collects the custom metrics of this node's pods for the autoscaler on the control plane's
//! leader, and reports sudden rises in their load.
//!
//! Nothing is collected unless the leader requests it, which it does not if the cluster's metrics
//! come from Prometheus. `caravel_scrape` selects the targets, parses their responses and stores
//! the samples.

mod cpu;
mod exchange;
mod failures;
mod fetch;
mod ingress;
pub(crate) mod load;
mod oauth2;
pub(crate) mod recorder;
mod reports;
mod schedule;
pub(crate) mod scraper;
mod traffic;
