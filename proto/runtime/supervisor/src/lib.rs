//! Runs a daemon's list of named components, and notices when one ends or stalls (ADR 83).

mod component;
mod failure;
#[cfg(any(test, feature = "test-hooks"))]
mod faults;
mod isolation;
mod metrics;
mod monitor;
mod status;
mod statuses;
mod supervise;
mod tasks;
#[cfg(test)]
mod tests;

pub use component::Component;
pub use failure::{BoxError, Failure, Outcome};
pub use isolation::{isolated, restart_on_panic};
pub use monitor::{Busy, busy, busy_for, monitored};
pub use status::{State, Status};
pub use statuses::Statuses;
pub use supervise::{Stopped, supervise};
pub use tasks::{TaskEnded, Tasks};

/// Where servers and nodes serve [`Statuses::list`] as JSON.
pub const PATH: &str = "/debug/components";
