//! What the scheduler asks to have done, and what it is told afterwards.

use std::sync::Arc;

use caravel_api::ApiError;
use caravel_controllers::{Action, EventRecord};
use k8s_openapi::api::core::v1::Pod;

use crate::decide::Opinion;
use crate::extender::Proposal;

pub struct Step {
    pub pod: Arc<Pod>,
    pub work: Work,
}

pub enum Work {
    Bind(String),
    /// The pod has a node, but its claims need these writes first.
    Reserve(Vec<Action>),
    /// There is no node: the event, and the pod's new status if it changed.
    Tell(Box<EventRecord>, Vec<Action>),
    /// Writes the nomination, and only then deletes the victims.
    Preempt {
        node: String,
        message: String,
        victims: Vec<Arc<Pod>>,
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
    Preempted,
    Ranked(Result<Opinion, String>),
    Reviewed(Result<Proposal, String>, String),
}
