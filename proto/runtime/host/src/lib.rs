//! A daemon's access to its host: the wall clock, randomness, tasks and threads (ADR 40),
//! connections and file replacement.
//!
//! `clippy.toml` requires all other crates to use this crate's wrappers instead of the underlying
//! calls, so that a simulation can run many hosts in one thread.
#![allow(clippy::disallowed_methods)]

mod backoff;
mod blocking;
pub mod clock;
pub mod fair;
pub mod files;
pub mod memory;
pub mod net;
mod per_host;
pub mod random;
mod runtime;
pub mod shares;
#[cfg(any(test, feature = "test-hooks"))]
pub mod simulation;
mod spawn;
#[cfg(any(test, feature = "test-hooks"))]
mod watchdog;

pub use backoff::Backoff;
pub use blocking::{blocking, blocking_if_large, offload};
pub use per_host::{PerHost, is_simulated};
pub use runtime::{cores, runtime, start_watchdog};
pub use spawn::{
    DedicatedThread, spawn, spawn_blocking, spawn_detached, spawn_thread, try_spawn_blocking,
};

/// The environment variables that this crate's test hooks read, which a daemon passes on to its
/// child processes.
pub const TEST_VARIABLES: &[&str] = &[
    #[cfg(feature = "test-hooks")]
    "CARAVEL_SLOW_POLLS",
    #[cfg(feature = "test-hooks")]
    "CARAVEL_TEST_CLOCK",
];
