//! The steps that the scheduler passes to its executor, and their outcomes.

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
    Bind(String),
    /// The pod has a node, but its claims need these writes first.
    Reserve(Vec<Action>),
    /// The pod has a node and its volumes; its ResourceClaims are to be allocated and reserved.
    Claim(Grants),
    /// Gives up claims, after which the pod is tried again.
    Release(Vec<Action>),
    Note(Box<EventRecord>),
    /// There is no node: the event, and the pod's new status if it changed.
    Tell(Box<EventRecord>, Vec<Action>),
    /// Writes the nomination, and only then deletes the victims.
    Preempt {
        node: String,
        message: String,
        victims: Vec<HeldPod>,
    },
    /// Has the extenders filter and score these nodes.
    Rank(Vec<String>),
    /// Has the extenders review a preemption; with the message of the refusal.
    Review(Proposal, String),
}

pub enum Outcome {
    Bound(Result<(), ApiError>),
    Reserved(Result<(), ApiError>),
    Told(Result<(), ApiError>),
    Claimed(Claimed),
    Released,
    Preempted,
    Ranked(Result<ExtenderResult, String>),
    Reviewed(Result<Proposal, String>, String),
}

pub struct Claimed {
    pub grants: Grants,
    /// The claims at this revision show whatever was written.
    pub revision: Revision,
    /// The names of the pod's claims.
    pub result: Result<BTreeSet<String>, String>,
}
