//! A daemon's part of `caravel upgrade apply` (ADR 57).
//!
//! A new binary is uploaded to a *staging* directory, and then runs on *trial*: as a child of the
//! old binary, which acts as its *supervisor*. If the trial is confirmed in time, the new binary is
//! installed. Otherwise the old one runs again.
//!
//! ```text
//! Inspect -> Upload... -> Verify -> Start -> (trial) -> Confirm -> installed
//! ```
//!
//! Servers and nodes authenticate the requests, and pass them to [`installer::serve`]. The state is
//! global, because a process runs one binary.

pub mod children;
pub mod installer;
mod packages;
pub mod program;
pub mod protocol;
pub mod readiness;
mod staging;
pub mod supervisor;
pub mod trial;
