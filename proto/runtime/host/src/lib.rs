//! The threads of a daemon (ADR 40): its async workers, dedicated threads for heartbeats, and ways to move work off both.

mod blocking;
pub mod fair;
pub mod memory;
mod runtime;
pub mod shares;
mod spawn;
pub mod watchdog;

pub use blocking::{blocking, blocking_if_large, offload};
pub use runtime::{cores, runtime};
pub use spawn::{DedicatedThread, spawn_blocking};
