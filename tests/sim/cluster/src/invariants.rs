//! The invariants that the simulation checks after each committed write. [`settled`] has those that
//! must hold once the faults have stopped.

mod availability;
mod bounds;
mod eviction;
mod exclusive;
pub mod fencing;
mod jobs;
mod lifecycle;
pub mod objects;
pub mod observer;
pub mod settled;

use serde::{Deserialize, Serialize};

use crate::cluster::world::State;
use crate::story::Invariant;
use availability::{Availability, Disruption};
use objects::Change;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Violation {
    pub invariant: Invariant,
    pub message: String,
}

#[derive(Default)]
pub struct Invariants {
    rollouts: Availability,
    drains: Availability,
    surge: bounds::Surge,
    quota: bounds::Quota,
    jobs: jobs::Jobs,
    evictions: eviction::Evictions,
}

pub fn require(invariant: Invariant, check: anyhow::Result<()>) -> Result<(), Violation> {
    check.map_err(|error| Violation {
        invariant,
        message: format!("{error:#}"),
    })
}

impl Invariants {
    /// Checks one write. `state` already includes `change`.
    pub fn check(&mut self, state: &State, change: &Change) -> Result<(), Violation> {
        let objects = &state.objects;
        require(
            Invariant::Rollout,
            self.rollouts.check(Disruption::Rollout, state, change),
        )?;
        require(
            Invariant::Drain,
            self.drains.check(Disruption::Drain, state, change),
        )?;
        require(Invariant::Surge, self.surge.check(objects, change))?;
        // No pod may be fenced (stopped because its node's Lease expired) unless it has opted in.
        require(Invariant::Bystander, fencing::check_write(state, change))?;
        for database in state.databases.values() {
            require(
                Invariant::SingleWriter,
                database.has_single_writer(&state.processes),
            )?;
        }
        require(Invariant::Identity, exclusive::identities(state))?;
        require(
            Invariant::Lifecycle,
            lifecycle::check(&state.processes, &change.object),
        )?;
        // A test that overwrites a pod's status may set it back.
        if !state.forged_statuses.contains(change.object.name()) {
            require(Invariant::Lifecycle, lifecycle::never_regresses(change))?;
        }
        require(Invariant::JobCount, self.jobs.check(change))?;
        require(
            Invariant::Exclusive,
            exclusive::check(objects, &change.object),
        )?;
        require(Invariant::Quota, self.quota.check(objects, change))?;
        require(Invariant::Eviction, self.evictions.check(state, change))
    }
}
