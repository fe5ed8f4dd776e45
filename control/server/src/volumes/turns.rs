//! Makes the backups of a workload's replicas take turns, within its PodDisruptionBudget. A backup pauses the pods that
//! use the volume, and a *turn* is its permission to do so. For example, the backup of `data-db-1` waits while that of
//! `data-db-0` runs.
//!
//! A node decides by itself when to pause, so a turn lasts for the whole backup. Turns are only in the leader's memory: its jobs end
//! with its term, and the next leader repeats them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectName;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::disruption::Disruption;
use super::record::Record;

const POLL: Duration = Duration::from_millis(500);
/// A backup waits this long for a budget, and then exceeds it: a workload that has lost a replica needs its backups most.
const BUDGET_PATIENCE: Duration = Duration::from_secs(600);

/// The backups that wait or run, in their order of arrival.
#[derive(Clone, Default)]
pub(super) struct Turns(Arc<Mutex<Vec<Place>>>);

struct Place {
    /// The volume's name and the operation's ID.
    key: (String, u32),
    /// What the backup would pause. It is empty while the backup waits for a budget, so that others may pass.
    disruption: Disruption,
    is_running: bool,
}

/// Dropping it lets the next backup start.
pub(super) struct Turn {
    turns: Turns,
    key: (String, u32),
    /// The name of a budget that a pause exceeds.
    pub exceeded_budget: Option<String>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.0.lock().retain(|place| place.key != self.key);
    }
}

impl Turns {
    /// The volumes whose backups have not reached their node yet.
    pub fn waiting(&self) -> BTreeSet<String> {
        let places = self.0.lock();
        let waiting = places.iter().filter(|place| !place.is_running);
        waiting.map(|place| place.key.0.clone()).collect()
    }

    /// Waits for a backup's turn. The progress messages count minutes, so that a waiting backup is not reported as
    /// stuck.
    pub async fn wait(&self, record: &Record, claim: &ObjectName, node: &str) -> Turn {
        let mut turn = Turn {
            turns: self.clone(),
            key: (record.volume.clone(), record.id),
            exceeded_budget: None,
        };
        let started = Instant::now();
        let mut waited_for_budget = Duration::ZERO;
        loop {
            let disruption =
                caravel_host::blocking(|| Disruption::of(&record.cluster(), claim, node));
            let message = match disruption.shortfall.clone() {
                // While a pod is replaced, a temporary shortfall can look permanent for a moment.
                Some(shortfall)
                    if waited_for_budget < BUDGET_PATIENCE
                        && !(shortfall.is_permanent && waited_for_budget.is_zero()) =>
                {
                    self.step_aside(&turn.key);
                    let minutes = BUDGET_PATIENCE
                        .saturating_sub(waited_for_budget)
                        .as_secs()
                        .div_ceil(60);
                    waited_for_budget += POLL;
                    format!(
                        "waiting up to {minutes} min for the PodDisruptionBudget {} to allow a pause",
                        shortfall.budget
                    )
                }
                shortfall => {
                    let Err(other) = self.take(&turn.key, disruption) else {
                        turn.exceeded_budget = shortfall.map(|shortfall| shortfall.budget);
                        return turn;
                    };
                    let minutes = started.elapsed().as_secs() / 60;
                    format!(
                        "waiting for the backup of claim {other}, because replicas pause in turn ({minutes} min so far)"
                    )
                }
            };
            record.report(&message).await;
            sleep(POLL).await;
        }
    }

    fn step_aside(&self, key: &(String, u32)) {
        put(&mut self.0.lock(), key, Disruption::default());
    }

    /// Starts the turn if possible. The error names a conflicting claim whose backup runs, or has waited longer.
    fn take(&self, key: &(String, u32), disruption: Disruption) -> Result<(), String> {
        let mut places = self.0.lock();
        let own = put(&mut places, key, disruption);
        let ahead = places.iter().enumerate().find(|(index, place)| {
            (*index < own || place.is_running)
                && place.disruption.conflicts_with(&places[own].disruption)
        });
        if let Some((_, place)) = ahead {
            return Err(place.disruption.claim.name.clone());
        }
        places[own].is_running = true;
        Ok(())
    }
}

/// Updates or appends a waiting backup, and returns its index.
fn put(places: &mut Vec<Place>, key: &(String, u32), disruption: Disruption) -> usize {
    if let Some(index) = places.iter().position(|place| place.key == *key) {
        places[index].disruption = disruption;
        return index;
    }
    places.push(Place {
        key: key.clone(),
        disruption,
        is_running: false,
    });
    places.len() - 1
}
