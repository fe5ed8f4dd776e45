//! Computes the scrape targets that the Prometheus operator's ServiceMonitors and PodMonitors
//! select in a snapshot of the datastore.
//!
//! This crate does no I/O. The leader sends each node its targets, so nodes need no access to the
//! monitors. Every field of a monitor either takes effect or is reported in a [`Finding`].

mod credentials;
mod discovery;
mod error;
mod fields;
mod monitor;
mod oauth2;
mod port;
mod reach;
mod reference;
mod selection;
mod stored;
mod target;
#[cfg(test)]
mod tests;
mod tls;
mod units;

pub use fields::Finding;
pub use reach::{Reach, is_monitor};
pub use selection::{Monitors, Selection};
