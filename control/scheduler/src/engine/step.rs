//! The steps that the scheduler passes to its executor, and their outcomes. A step is the I/O that
//! follows a decision about one pod.

use std::collections::BTreeSet;

use caravel_api::{ApiError, Revision};
use caravel_controllers::{Action, EventRecord};

use crate::decide::ExtenderResult;
use crate::devices::grant::Grants;
use crate::engine::held_pod::HeldPod;
use crate::extender::Proposal;

pub struct Step {
    pub pod: HeldPod,
    pub work: Work,
}

pub enum Work {
    /// Binds the pod to this node.
    Bind(String),
    /// Makes the writes that bind the pod's PersistentVolumeClaims, or that select the node for
    /// provisioning them.
    Reserve(Vec<Action>),
    /// Allocates the pod's ResourceClaims and reserves them for it. This follows once the pod has a
    /// node and its volumes.
    Claim(Grants),
    /// Releases ResourceClaims, after which the pod is retried.
    Release(Vec<Action>),
    /// Only emits an Event.
    Note(Box<EventRecord>),
    /// Reports a failed attempt: emits the Event, and writes the pod's status if it changed.
    Report(Box<EventRecord>, Vec<Action>),
    /// Writes the nomination, and only then deletes the victims.
    Preempt {
        node: String,
        message: String,
        victims: Vec<HeldPod>,
    },
    /// Calls the extenders to filter and score these nodes.
    Rank(Vec<String>),
    /// Calls the extenders to review a preemption. The string explains why no node was feasible.
    Review(Proposal, String),
}

pub enum Outcome {
    Bound(Result<(), ApiError>),
    Reserved(Result<(), ApiError>),
    Reported(Result<(), ApiError>),
    Claimed(Claimed),
    Released,
    Preempted,
    Ranked(Result<ExtenderResult, String>),
    Reviewed(Result<Proposal, String>, String),
}

/// The outcome of [`Work::Claim`].
pub struct Claimed {
    /// The allocations that the step was to write.
    pub grants: Grants,
    /// A store revision at which the claims include every write of this step.
    pub revision: Revision,
    /// The names of the pod's claims, or why they were not written.
    pub result: Result<BTreeSet<String>, String>,
}
