//! ServiceMonitors and PodMonitors of the Prometheus operator: which pages of which pods they select at a snapshot.
//!
//! Pure. The server that leads sends each node its pages, so nodes need no access to monitors. Every field of a monitor is
//! followed or named in a [`Finding`].

mod credentials;
mod discovery;
mod error;
mod fields;
mod monitor;
mod oauth2;
mod port;
mod reference;
mod selection;
mod stored;
mod target;
#[cfg(test)]
mod tests;
mod tls;
mod units;

pub use fields::Finding;
pub use selection::{Monitors, Selection};
