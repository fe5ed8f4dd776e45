//! Runs a daemon's components, and notices when one exits or stalls (ADR 83).
//!
//! A *component* is a named, long-running loop. A *round* is one unit of its work that must finish
//! by a deadline. Each poll of the component's future is a round, and so is the lifetime of a
//! [`busy`] guard. A component is *stalled* while a round is overdue.
//!
//! ```text
//! loop {
//!     let event = events.next().await;   // may wait for any time
//!     let _round = busy();               // stalled unless dropped within three minutes
//!     handle(event).await;
//! }
//! ```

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
