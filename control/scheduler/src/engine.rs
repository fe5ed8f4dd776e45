//! The scheduling loop and its state: the queues, the pods that wait for their volumes, and the API
//! writes that follow a decision.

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
