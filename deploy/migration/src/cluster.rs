//! The old cluster's objects: reading them, deciding which move, and stopping their writers.

pub mod api;
pub mod changes;
pub mod credentials;
pub mod export;
pub mod findings;
pub mod freeze;
mod helm;
pub mod object;
pub mod proof;
pub mod selection;
