//! The writes that a reconcile asks for, from their description to their results. A reconcile does
//! not write: it returns a *plan*, a list of actions that the engine then executes.

pub mod action;
pub mod deferred;
pub(crate) mod execution;
pub mod executor;
pub mod outcomes;
pub mod payload;
