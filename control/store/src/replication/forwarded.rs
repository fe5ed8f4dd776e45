//! Determines from the log the outcome of writes that were forwarded to a leader that never responded.
//!
//! The writes are sent as one batch, which becomes one Raft log entry. They can take effect only in
//! that leader's *epoch* (its term and ID). The batch ends with a *marker*: a check of a unique
//! key, which changes nothing. This replica applies the same log, and so sees one of these:
//!
//! ```text
//! an entry with the marker       applying the entry gives the outcome
//! an entry of a later epoch      the writes did not happen, and may be retried
//! a snapshot that skips entries  the outcome stays unknown
//! ```
//!
//! The retry is safe because no entry of the earlier epoch can follow an entry of a later epoch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use caravel_api::Key;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::objects::txn::{Change, CommitError, Epoch, Expect, Txn};
use crate::raft::{Batch, Outcomes, Proposal};

/// The key prefix of markers. No object is stored under it, so a check for absence always passes.
const MARKER_PREFIX: &str = "/forwarded/";
/// How long to wait for the leader's response before the outcome is taken from the log. The
/// response usually comes soon, and cancelling the call costs both servers more than this wait.
const RESPONSE_WAIT: Duration = Duration::from_millis(250);

/// The batches that this replica has forwarded, and whose outcome it does not know yet.
pub(crate) struct Forwarded {
    /// A random ID of this process. It keeps markers unique, since the log may still hold those of an earlier process.
    process_id: u64,
    waiting: Mutex<Waiting>,
    /// The number of batches whose outcome was taken from the log.
    settled: AtomicU64,
}

#[derive(Default)]
struct Waiting {
    /// The sequence number in the newest marker.
    last_number: u64,
    /// For each marker, the channel on which its `Sent` waits for the batch's outcomes.
    markers: BTreeMap<Key, oneshot::Sender<Outcomes>>,
}

impl Default for Forwarded {
    fn default() -> Self {
        Forwarded {
            process_id: caravel_host::random::value(),
            waiting: Mutex::default(),
            settled: AtomicU64::default(),
        }
    }
}

impl Forwarded {
    /// Builds the batch to forward: the transactions and a marker, valid only in `leader_epoch`.
    pub fn send(&self, leader_epoch: Epoch, txns: impl Iterator<Item = Txn>) -> (Batch, Sent<'_>) {
        let (sender, outcomes) = oneshot::channel();
        let marker = {
            let mut waiting = self.waiting.lock();
            waiting.last_number += 1;
            let marker = Key::from(format!(
                "{MARKER_PREFIX}{:016x}/{}",
                self.process_id, waiting.last_number
            ));
            waiting.markers.insert(marker.clone(), sender);
            marker
        };
        let check = Txn::new().with(Change::Check {
            key: marker.clone(),
            expect: Expect::Absent,
        });
        let in_leader_epoch = |txn| Proposal {
            epoch: Some(leader_epoch),
            txn,
        };
        let batch = Batch(Arc::new(txns.chain([check]).map(in_leader_epoch).collect()));
        let sent = Sent {
            forwarded: self,
            marker,
            leader_epoch,
            outcomes: Some(outcomes),
        };
        (batch, sent)
    }

    /// Called for every applied batch. If it ends with a marker of this replica, passes the outcomes to the waiting
    /// [`Sent`].
    pub fn record_outcomes(&self, batch: &Batch, outcomes: &Outcomes) {
        let last_changes = batch.0.last().map(|proposal| &*proposal.txn.changes);
        let Some([Change::Check { key, .. }]) = last_changes else {
            return;
        };
        if !key.starts_with(MARKER_PREFIX) {
            return;
        }
        if let Some(sender) = self.waiting.lock().markers.remove(key) {
            // The leader's response may have arrived first.
            let _ = sender.send(outcomes.clone());
        }
    }

    /// The number of batches whose outcome was taken from the log.
    pub fn settled(&self) -> u64 {
        self.settled.load(Ordering::Relaxed)
    }

    /// Called when a snapshot was installed. The skipped entries may include any pending batch, so their outcomes
    /// become unknown.
    pub fn record_snapshot(&self) {
        self.waiting.lock().markers.clear();
    }
}

/// A forwarded batch that waits for its outcome.
pub(crate) struct Sent<'a> {
    forwarded: &'a Forwarded,
    marker: Key,
    leader_epoch: Epoch,
    /// This is `None` once the channel has delivered the outcomes, or has been closed.
    outcomes: Option<oneshot::Receiver<Outcomes>>,
}

impl Sent<'_> {
    /// Waits for the log to reveal the outcome, once the call to the leader has failed.
    ///
    /// `applied_epoch` is the epoch of the last applied entry. It must be updated only after
    /// [`Forwarded::record_outcomes`], or an applied batch could be reported as not applied.
    ///
    /// # Errors
    /// `NoQuorum` if the writes did not happen. `Unknown` if the log did not reveal the outcome in
    /// the time `within`, or no longer can.
    pub async fn settle(
        mut self,
        applied_epoch: watch::Receiver<Option<Epoch>>,
        within: Duration,
    ) -> Result<Outcomes, CommitError> {
        let found = self.wait_for_log(applied_epoch, within).await;
        if found != Err(CommitError::Unknown) {
            self.count_settled();
        }
        found
    }

    /// Sleeps for `RESPONSE_WAIT`, and then waits for the outcomes from the log. The caller races
    /// this future against the leader's response. The future never completes if the outcomes stay
    /// unknown.
    pub async fn outcomes_if_late(&mut self) -> Outcomes {
        sleep(RESPONSE_WAIT).await;
        let Some(outcomes) = self.take_outcomes().await else {
            return std::future::pending().await;
        };
        self.count_settled();
        outcomes
    }

    /// Waits for the outcomes from the log, which are returned only once. After a snapshot has skipped entries, every
    /// call returns `None`.
    async fn take_outcomes(&mut self) -> Option<Outcomes> {
        let received = self.outcomes.as_mut()?.await.ok();
        self.outcomes = None;
        received
    }

    fn count_settled(&self) {
        self.forwarded.settled.fetch_add(1, Ordering::Relaxed);
    }

    async fn wait_for_log(
        &mut self,
        mut applied_epoch: watch::Receiver<Option<Epoch>>,
        within: Duration,
    ) -> Result<Outcomes, CommitError> {
        let leader_epoch = self.leader_epoch;
        let epoch_ended =
            applied_epoch.wait_for(|applied| applied.is_some_and(|epoch| epoch > leader_epoch));
        tokio::select! {
            biased;
            received = self.take_outcomes() => return received.ok_or(CommitError::Unknown),
            Ok(_) = epoch_ended => {}
            () = sleep(within) => return Err(CommitError::Unknown),
        }
        // A later epoch has begun, so the batch was either applied already or never will be.
        match self.take_outcomes().now_or_never() {
            Some(received) => received.ok_or(CommitError::Unknown),
            // The channel is open and empty, so the batch was not applied.
            None => Err(CommitError::NoQuorum),
        }
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        self.forwarded.waiting.lock().markers.remove(&self.marker);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Refusal;
    use tokio::time::timeout;

    const EPOCH: Epoch = Epoch { term: 3, node: 2 };

    /// The behaviour of this replica's log after the leader fell silent.
    #[derive(Clone, Copy, Debug)]
    enum LogEvent {
        AppliesBatch,
        AppliesOtherBatch,
        InstallsSnapshot,
        AppliesEntryOf(Epoch),
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_reveals_the_outcome() {
        use LogEvent::{AppliesBatch, AppliesEntryOf, AppliesOtherBatch, InstallsSnapshot};
        let recorded = Outcomes(vec![Err(Refusal::Deposed)]);
        let later = AppliesEntryOf(Epoch { term: 4, node: 1 });
        // Epochs are ordered by term and then by node, so this epoch is later than `EPOCH` too.
        let same_term = AppliesEntryOf(Epoch { term: 3, node: 3 });
        for (steps, expected) in [
            (vec![AppliesBatch], Ok(recorded.clone())),
            (vec![AppliesBatch, later], Ok(recorded.clone())),
            (vec![later], Err(CommitError::NoQuorum)),
            (vec![same_term], Err(CommitError::NoQuorum)),
            (vec![AppliesOtherBatch, later], Err(CommitError::NoQuorum)),
            // While the leader's epoch lasts, the batch may still be applied.
            (vec![AppliesEntryOf(EPOCH)], Err(CommitError::Unknown)),
            (vec![AppliesOtherBatch], Err(CommitError::Unknown)),
            (vec![InstallsSnapshot, later], Err(CommitError::Unknown)),
            (vec![], Err(CommitError::Unknown)),
        ] {
            let forwarded = Forwarded::default();
            let applied_epoch = watch::Sender::new(Some(Epoch { term: 2, node: 1 }));
            let (other_batch, _) = Forwarded::default().send(EPOCH, [Txn::new()].into_iter());
            let (batch, mut sent) = forwarded.send(EPOCH, [Txn::new()].into_iter());
            assert!(batch.0.iter().all(|one| one.epoch == Some(EPOCH)));
            for step in &steps {
                match step {
                    AppliesBatch => forwarded.record_outcomes(&batch, &recorded),
                    AppliesOtherBatch => forwarded.record_outcomes(&other_batch, &recorded),
                    InstallsSnapshot => forwarded.record_snapshot(),
                    AppliesEntryOf(epoch) => {
                        applied_epoch.send_replace(Some(*epoch));
                    }
                }
            }
            // First wait as if the leader could still respond, and then as if the call had failed.
            let result = match timeout(RESPONSE_WAIT * 2, sent.outcomes_if_late()).await {
                Ok(outcomes) => Ok(outcomes),
                Err(_) => {
                    let applied_epoch = applied_epoch.subscribe();
                    sent.settle(applied_epoch, Duration::from_secs(4)).await
                }
            };
            assert_eq!(result, expected, "{steps:?}");
            let settled = u64::from(expected != Err(CommitError::Unknown));
            assert_eq!(forwarded.settled(), settled, "{steps:?}");
            assert!(forwarded.waiting.lock().markers.is_empty(), "{steps:?}");
        }
    }
}
