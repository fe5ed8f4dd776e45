//! The invariants that the simulation checks after each committed write. The module [`settled`]
//! has the invariants that need to hold only once the injected faults have stopped.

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

/// The checks that keep state between writes.
#[derive(Default)]
pub struct Invariants {
    rollouts: Availability,
    drains: Availability,
    surge: bounds::Surge,
    quota: bounds::Quota,
    jobs: jobs::Jobs,
    evictions: eviction::Evictions,
}

/// Turns a failed check into a violation of `invariant`.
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
        // A simulated database must never run twice at once.
        for database in state.databases.values() {
            require(
                Invariant::SingleWriter,
                database.check_single_writer(&state.processes),
            )?;
        }
        // No two running pods may have the same name or address.
        require(Invariant::Identity, exclusive::check_identities(state))?;
        require(
            Invariant::Lifecycle,
            lifecycle::check(&state.processes, &change.object),
        )?;
        // A pod's phase and restart counts never go backwards, unless the test itself has
        // overwritten the pod's status.
        if !state.forged_statuses.contains(change.object.name()) {
            require(Invariant::Lifecycle, lifecycle::never_regresses(change))?;
        }
        require(Invariant::JobCount, self.jobs.check(change))?;
        // No address, port or exclusive volume may be given to two objects.
        require(
            Invariant::Exclusive,
            exclusive::check(objects, &change.object),
        )?;
        require(Invariant::Quota, self.quota.check(objects, change))?;
        require(Invariant::Eviction, self.evictions.check(state, change))
    }
}
