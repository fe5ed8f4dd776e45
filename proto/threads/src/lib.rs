//! The threads of a daemon (ADR 40): its async workers, dedicated threads for heartbeats, and ways to move work off both.

mod blocking;
mod runtime;
mod tasks;
pub mod watchdog;

pub use blocking::{blocking, blocking_if_large, offload};
pub use runtime::{cores, runtime};
pub use tasks::{DedicatedThread, spawn_blocking};
