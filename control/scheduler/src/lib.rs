//! The scheduler: binds each pending pod to a node, or reports why it is unschedulable.
//!
//! A decision is a pure function of the pod and the [`cache::cluster::Cluster`], a cache of nodes
//! that is updated from watch events. [`engine`] takes pods from the queue, and writes the
//! decisions to the API in the same way as the controllers do. It runs only on the leader.
//! Upstream: `pkg/scheduler`, with its default plugins and weights.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod cache;
pub mod config;
pub mod decide;
pub mod devices;
pub mod engine;
pub mod explain;
pub mod extender;
pub mod failover;
mod metrics;
pub mod pending;
pub mod plugins;
pub mod preemption;
mod scheduler;
pub mod volumes;

pub use config::Config;
pub use engine::runner::Runner;
pub use metrics::Metrics;
