//! One pod on this machine, from its binding to its end.
//!
//! `observed` is what was seen, `plan` and `status` decide (pure), `actor` is the shell around them, `steps` does.
//! A new daemon builds `Observed` again in `recovery`, and learns of unfinished hooks and stops from `checkpoint`.

pub(crate) mod actor;
pub(crate) mod backoff;
mod checkpoint;
mod conditions;
mod kill;
pub(crate) mod marker;
pub(crate) mod observed;
pub(crate) mod order;
mod patch;
pub(crate) mod paths;
pub(crate) mod phase;
pub(crate) mod plan;
mod recovery;
pub(crate) mod resize;
mod restart_all;
pub(crate) mod status;
pub(crate) mod steps;
pub(crate) mod termination;
mod unwind;

#[cfg(test)]
mod tests;
