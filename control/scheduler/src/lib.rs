//! Chooses a node for every pod that has none, and says why when there is none to choose.
//!
//! A decision is a pure function of the pod and of the [`cache::cluster::Cluster`], a view of nodes kept up to date from the
//! store's changes; [`tasks`] takes pods from the [`queue`], carries decisions out by the controllers' hand, and runs
//! only while this server leads. Upstream: `pkg/scheduler`, with its default plugins and weights.

pub mod cache;
pub mod config;
pub mod decide;
pub mod devices;
pub mod engine;
pub mod explain;
pub mod extender;
pub mod pending;
pub mod plugins;
pub mod preemption;
mod scheduler;
pub mod volumes;

pub use config::Config;
pub use engine::runner::run;
