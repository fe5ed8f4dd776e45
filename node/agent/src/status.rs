//! What the node reports about its pods: conditions, termination reasons and events.

pub(crate) mod conditions;
pub(crate) mod events;
pub(crate) mod pods;
pub(crate) mod termination;
