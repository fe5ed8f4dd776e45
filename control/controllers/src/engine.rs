//! The machinery that all controllers share: work queues, wakes, plans and their execution, and Events.

pub mod action;
pub mod controller;
pub mod deferred;
pub mod events;
pub(crate) mod execution;
pub mod executor;
mod leadership;
pub mod metrics;
pub(crate) mod offload;
pub mod outcomes;
pub mod pacer;
pub mod payload;
pub mod progress;
pub mod queue;
mod reconciler;
pub mod recorder;
pub(crate) mod revision_clock;
pub mod runner;
pub(crate) mod wakes;
