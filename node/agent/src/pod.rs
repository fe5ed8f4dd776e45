//! The lifecycle of one pod on this node, from its binding to its deletion.
//!
//! Each pod has an `actor`, the task that runs it, which records what it sees in an `Observed`
//! value. From that, `plan` decides the next steps and `status` computes the pod's status; both are
//! pure. The modules in `steps` carry out the steps. After a restart of the daemon, `recovery`
//! rebuilds `Observed` from the runtime, and `checkpoint` adds the hooks and stops that were
//! unfinished.

pub(crate) mod actor;
mod checkpoint;
pub(crate) mod marker;
pub(crate) mod observed;
pub(crate) mod paths;
pub(crate) mod plan;
mod recovery;
pub(crate) mod resize;
pub(crate) mod status;
pub(crate) mod steps;
pub(crate) mod termination;
mod unwind;

#[cfg(test)]
mod tests;
