//! Makes the backups of a workload's replicas take turns, and respect the workload's
//! PodDisruptionBudget (*budget* below). A backup pauses the pods that use the volume, and a *turn*
//! is the backup's permission to do so. For example, the backup of `data-db-1` waits while that of
//! `data-db-0` runs.
//!
//! The volume's node decides by itself when to pause the pods, so a turn lasts for the whole
//! backup.
//!
//! Turns are kept only in the leader's memory. That is enough, because running backups are aborted
//! when the leader changes, and the next leader starts them again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectName;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::disruption::{Disruption, Shortfall};
use super::record::Record;

const POLL: Duration = Duration::from_millis(500);
/// A backup waits this long for a budget, and then runs although the budget does not allow it. A
/// workload that has lost a replica needs its backups most.
const MAX_BUDGET_WAIT: Duration = Duration::from_secs(600);

/// The backups that wait or run, in their order of arrival.
#[derive(Clone, Default)]
pub(super) struct Turns(Arc<Mutex<Vec<QueueEntry>>>);

#[derive(Clone, PartialEq, Eq)]
struct BackupId {
    volume: String,
    operation: u32,
}

struct QueueEntry {
    key: BackupId,
    /// The pods that the backup would pause, with their workloads and budgets. This is left empty
    /// while the backup waits for a budget, so that the entry does not block later backups.
    disruption: Disruption,
    is_running: bool,
}

/// A backup's turn. Dropping it lets the next backup start.
pub(super) struct Turn {
    turns: Turns,
    key: BackupId,
    /// The name of a PodDisruptionBudget that does not allow this backup's pause, if the turn was
    /// granted in spite of such a budget.
    pub exceeded_budget: Option<String>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.0.lock().retain(|entry| entry.key != self.key);
    }
}

impl Turns {
    /// The names of the volumes whose backups are still waiting for their turn.
    pub fn waiting(&self) -> BTreeSet<String> {
        let queue = self.0.lock();
        let waiting = queue.iter().filter(|entry| !entry.is_running);
        waiting.map(|entry| entry.key.volume.clone()).collect()
    }

    /// Waits for a backup's turn. Meanwhile it writes progress messages to `record`, the backup's
    /// annotation on the volume. The messages include a number of minutes, because a backup whose
    /// message never changes is reported as stuck.
    ///
    /// Each pass of the loop has one of three outcomes:
    ///
    /// 1. A budget does not allow the pause now, which is called a *shortfall*. The backup waits,
    ///    for at most [`MAX_BUDGET_WAIT`] in total.
    /// 2. A conflicting backup, which pauses other pods of the same workload or budget, is running
    ///    or is ahead in the queue. The backup waits.
    /// 3. The backup gets its turn.
    ///
    /// A backup does not wait while that of a volume in `group` runs, because the running backup
    /// waits for this one, and both pause the same pods.
    pub async fn wait(
        &self,
        record: &Record,
        claim: &ObjectName,
        node: &str,
        group: &BTreeSet<String>,
    ) -> Turn {
        let mut turn = Turn {
            turns: self.clone(),
            key: BackupId {
                volume: record.volume.clone(),
                operation: record.id,
            },
            exceeded_budget: None,
        };
        let started = Instant::now();
        let mut waited_for_budget = Duration::ZERO;
        loop {
            let disruption =
                caravel_host::blocking(|| Disruption::of(&record.cluster(), claim, node));
            let joins = self.is_any_running(group);
            let message = match disruption.shortfall.clone() {
                Some(shortfall) if !joins && should_wait_for(&shortfall, waited_for_budget) => {
                    self.step_aside(&turn.key);
                    let minutes = MAX_BUDGET_WAIT
                        .saturating_sub(waited_for_budget)
                        .as_secs()
                        .div_ceil(60);
                    waited_for_budget += POLL;
                    format!(
                        "waiting up to {minutes} min for the PodDisruptionBudget {} to allow a pause",
                        shortfall.budget
                    )
                }
                // There is no shortfall, or the backup goes ahead in spite of it.
                shortfall => {
                    let other = match self.try_start(&turn.key, disruption, joins) {
                        Ok(()) => {
                            turn.exceeded_budget = shortfall.map(|shortfall| shortfall.budget);
                            return turn;
                        }
                        Err(conflicting_claim) => conflicting_claim,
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

    fn is_any_running(&self, volumes: &BTreeSet<String>) -> bool {
        let queue = self.0.lock();
        queue
            .iter()
            .any(|entry| entry.is_running && volumes.contains(&entry.key.volume))
    }

    /// Keeps the backup's place in the queue, but stops it from blocking other backups.
    fn step_aside(&self, key: &BackupId) {
        put(&mut self.0.lock(), key, Disruption::default());
    }

    /// Starts the turn if possible. The error names a conflicting claim whose backup is running or
    /// is ahead in the queue. A backup that `joins` a running one always starts.
    fn try_start(&self, key: &BackupId, disruption: Disruption, joins: bool) -> Result<(), String> {
        let mut queue = self.0.lock();
        let own_index = put(&mut queue, key, disruption);
        let blocker = queue.iter().enumerate().find(|(index, entry)| {
            let has_precedence = *index < own_index || entry.is_running;
            has_precedence
                && entry
                    .disruption
                    .conflicts_with(&queue[own_index].disruption)
        });
        if !joins && let Some((_, entry)) = blocker {
            return Err(entry.disruption.claim.name.clone());
        }
        queue[own_index].is_running = true;
        Ok(())
    }
}

/// Whether a backup that has already `waited` for a budget waits (further) because of `shortfall`.
fn should_wait_for(shortfall: &Shortfall, waited: Duration) -> bool {
    if waited.is_zero() {
        // `is_permanent` means that the budget would forbid the pause even with all pods ready. It
        // is checked only at the start, because it can be true briefly while a pod is replaced.
        return !shortfall.is_permanent;
    }
    waited < MAX_BUDGET_WAIT
}

/// Updates or appends a waiting backup, and returns its index.
fn put(queue: &mut Vec<QueueEntry>, key: &BackupId, disruption: Disruption) -> usize {
    if let Some(index) = queue.iter().position(|entry| entry.key == *key) {
        queue[index].disruption = disruption;
        return index;
    }
    queue.push(QueueEntry {
        key: key.clone(),
        disruption,
        is_running: false,
    });
    queue.len() - 1
}
