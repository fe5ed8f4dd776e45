//! The scheduling loop and its state: queues, reservations, binds in flight, and the writes that follow a decision.

pub(crate) mod executor;
pub(crate) mod held_pod;
pub(crate) mod parked;
pub(crate) mod quarantine;
pub mod queue;
mod ready;
pub(crate) mod reporting;
pub(crate) mod reservations;
pub mod runner;
pub(crate) mod step;
pub(crate) mod window;
