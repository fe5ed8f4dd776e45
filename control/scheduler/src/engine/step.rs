//! The steps that the scheduler passes to its executor, and their outcomes. A step is the I/O that
//! follows a decision about one pod.

use std::collections::BTreeSet;

use caravel_api::{ApiError, Revision};
use caravel_controllers::{Action, EventRecord};

use crate::decide::ExtenderResult;
use crate::devices::grant::Grants;
use crate::engine::held_pod::StoredPod;
use crate::extender::Proposal;

pub struct Step {
    /// The pod, which is kept encoded if it is large.
    pub pod: StoredPod,
    pub work: Work,
}

pub enum Work {
    /// Binds the pod to this node.
    Bind(String),
    /// Makes the writes that bind the pod's PersistentVolumeClaims, or that select the node for
    /// provisioning them.
    ReserveVolumes(Vec<Action>),
    /// Allocates the pod's ResourceClaims and reserves them for the pod. This step runs once
    /// the pod's node is chosen and its volumes are bound.
    AllocateDevices(Grants),
    /// Releases ResourceClaims, after which the pod is retried.
    ReleaseDevices(Vec<Action>),
    /// Only emits an Event.
    EmitEvent(Box<EventRecord>),
    /// Reports a failed attempt: emits the Event, and writes the pod's status if it changed.
    ReportFailure(Box<EventRecord>, Vec<Action>),
    /// Writes the pod's `nominatedNodeName`, and only then deletes the victims.
    Preempt {
        node: String,
        message: String,
        victims: Vec<StoredPod>,
    },
    /// Calls the extenders to filter and score these nodes.
    RankByExtenders(Vec<String>),
    /// Calls the extenders to review a preemption. The string explains why no node was feasible.
    ReviewByExtenders(Proposal, String),
}

/// The result of a step.
pub enum Outcome {
    Bound(Result<(), ApiError>),
    VolumesReserved(Result<(), ApiError>),
    Reported(Result<(), ApiError>),
    DevicesAllocated(AllocationOutcome),
    DevicesReleased,
    Preempted,
    NodesRanked(Result<ExtenderResult, String>),
    /// The second field repeats the string of `Work::ReviewByExtenders`.
    VictimsReviewed(Result<Proposal, String>, String),
}

/// The outcome of [`Work::AllocateDevices`].
pub struct AllocationOutcome {
    /// The allocations that the step was to write.
    pub grants: Grants,
    /// A store revision at which the claims include every write of this step.
    pub revision: Revision,
    /// The names of the pod's claims, or why they were not written.
    pub result: Result<BTreeSet<String>, String>,
}
