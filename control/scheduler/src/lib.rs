//! Chooses a node for every pod that has none, and says why when there is none to choose.
//!
//! A decision is a pure function of the pod and of the [`cluster::Cluster`], a view of nodes kept up to date from the
//! store's changes; [`tasks`] takes pods from the [`queue`], carries decisions out by the controllers' hand, and runs
//! only while this server leads. Upstream: `pkg/scheduler`, with its default plugins and weights.

pub mod affinity;
pub mod args;
pub mod budgets;
pub mod cluster;
pub mod config;
mod csi;
pub mod decide;
pub mod devices;
pub mod explain;
pub mod extender;
pub mod groups;
pub mod listed;
mod parked;
pub mod peers;
pub mod pending;
pub mod plugins;
pub mod pod;
pub mod preemption;
pub mod profile;
pub mod queue;
mod reservations;
pub mod resources;
pub mod runner;
mod scheduler;
mod step;
mod tell;
pub mod volumes;
mod window;
mod world;

pub use config::Config;
pub use runner::run;
