//! Determines from the log the outcome of writes that were forwarded to a leader that never
//! responded.
//!
//! The writes are sent in one entry, fenced by that leader's epoch and followed by a marker. This
//! replica applies the same log. If it reaches the marker, it computes their outcome as every
//! replica does. If it first reaches an entry of a later epoch, which no entry of the earlier one
//! can follow, they did not happen and may be retried. It never guesses: if an installed snapshot
//! skips entries, the outcome stays unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use caravel_api::Key;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::raft::{Batch, Outcomes, Proposal};
use crate::txn::{Change, CommitError, Epoch, Expect, Txn};

/// No object lies here, so that checking for its absence changes nothing.
const MARKS: &str = "/forwarded/";
/// An answer is usually a moment away when this replica has judged; a call that is given up costs both sides more than that.
const LATE: Duration = Duration::from_millis(250);

/// What this replica has sent and not heard of.
pub(crate) struct Forwarded {
    /// Another at each start: the log may still hold marks of the last one.
    life: u64,
    waiting: Mutex<Waiting>,
    settled: AtomicU64,
}

#[derive(Default)]
struct Waiting {
    sent: u64,
    marks: BTreeMap<Key, oneshot::Sender<Outcomes>>,
}

impl Default for Forwarded {
    fn default() -> Self {
        Forwarded {
            life: caravel_host::random::value(),
            waiting: Mutex::default(),
            settled: AtomicU64::default(),
        }
    }
}

impl Forwarded {
    /// These transactions as they are to be sent: they happen under `leader_epoch`, or not at all.
    pub fn send(&self, leader_epoch: Epoch, txns: impl Iterator<Item = Txn>) -> (Batch, Sent<'_>) {
        let (told, outcomes) = oneshot::channel();
        let mark = {
            let mut waiting = self.waiting.lock();
            waiting.sent += 1;
            let mark = Key::from(format!("{MARKS}{:016x}/{}", self.life, waiting.sent));
            waiting.marks.insert(mark.clone(), told);
            mark
        };
        let check = Txn::new().with(Change::Check {
            key: mark.clone(),
            expect: Expect::Absent,
        });
        let under = |txn| Proposal {
            epoch: Some(leader_epoch),
            txn,
        };
        let batch = Batch(Arc::new(txns.chain([check]).map(under).collect()));
        let sent = Sent {
            forwarded: self,
            mark,
            leader_epoch,
            outcomes: Some(outcomes),
        };
        (batch, sent)
    }

    /// This replica has applied such an entry.
    pub fn judged(&self, batch: &Batch, outcomes: &Outcomes) {
        let Some([Change::Check { key, .. }]) = batch.0.last().map(|last| &*last.txn.changes)
        else {
            return;
        };
        if !key.starts_with(MARKS) {
            return;
        }
        if let Some(told) = self.waiting.lock().marks.remove(key) {
            // The leader's own answer may have been quicker.
            let _ = told.send(outcomes.clone());
        }
    }

    /// How often the log told what a silent leader had done.
    pub fn settled(&self) -> u64 {
        self.settled.load(Ordering::Relaxed)
    }

    /// Entries were jumped over: whatever is under way may have been among them.
    pub fn jumped(&self) {
        self.waiting.lock().marks.clear();
    }
}

/// Writes under way to a leader.
pub(crate) struct Sent<'a> {
    forwarded: &'a Forwarded,
    mark: Key,
    leader_epoch: Epoch,
    outcomes: Option<oneshot::Receiver<Outcomes>>,
}

impl Sent<'_> {
    /// What became of them. `applied_under` is whose entry this replica applied last, told after [`Forwarded::judged`].
    ///
    /// # Errors
    /// `NoQuorum`: nothing happened. `Unknown`: the log did not tell within `within`, or cannot any more.
    pub async fn settle(
        mut self,
        applied_under: watch::Receiver<Option<Epoch>>,
        within: Duration,
    ) -> Result<Outcomes, CommitError> {
        let found = self.find(applied_under, within).await;
        if found != Err(CommitError::Unknown) {
            self.settled();
        }
        found
    }

    /// What this replica judged, where the leader's answer is late. Never done where the log cannot tell.
    pub async fn judged(&mut self) -> Outcomes {
        sleep(LATE).await;
        let Some(outcomes) = self.told().await else {
            return std::future::pending().await;
        };
        self.settled();
        outcomes
    }

    /// What this replica judged, told once; none when it has jumped over entries, however often it is asked then.
    async fn told(&mut self) -> Option<Outcomes> {
        let told = self.outcomes.as_mut()?.await.ok();
        self.outcomes = None;
        told
    }

    fn settled(&self) {
        self.forwarded.settled.fetch_add(1, Ordering::Relaxed);
    }

    async fn find(
        &mut self,
        mut applied_under: watch::Receiver<Option<Epoch>>,
        within: Duration,
    ) -> Result<Outcomes, CommitError> {
        let leader_epoch = self.leader_epoch;
        let over = applied_under.wait_for(|under| under.is_some_and(|under| under > leader_epoch));
        tokio::select! {
            biased;
            told = self.told() => return told.ok_or(CommitError::Unknown),
            Ok(_) = over => {}
            () = sleep(within) => return Err(CommitError::Unknown),
        }
        // Told before it was over, or never.
        match self.told().now_or_never() {
            Some(told) => told.ok_or(CommitError::Unknown),
            None => Err(CommitError::NoQuorum),
        }
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        self.forwarded.waiting.lock().marks.remove(&self.mark);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Refusal;
    use tokio::time::timeout;

    const EPOCH: Epoch = Epoch { term: 3, node: 2 };

    /// What this replica's log does after the leader fell silent.
    #[derive(Clone, Copy, Debug)]
    enum LogEvent {
        Judges,
        JudgesAnothers,
        Jumps,
        Applies(Epoch),
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_tells() {
        use LogEvent::{Applies, Judges, JudgesAnothers, Jumps};
        let judged = Outcomes(vec![Err(Refusal::Deposed)]);
        let later = Applies(Epoch { term: 4, node: 1 });
        let other = Applies(Epoch { term: 3, node: 3 });
        for (steps, expected) in [
            (vec![Judges], Ok(judged.clone())),
            (vec![Judges, later], Ok(judged.clone())),
            (vec![later], Err(CommitError::NoQuorum)),
            (vec![other], Err(CommitError::NoQuorum)),
            (vec![JudgesAnothers, later], Err(CommitError::NoQuorum)),
            (vec![Applies(EPOCH)], Err(CommitError::Unknown)),
            (vec![JudgesAnothers], Err(CommitError::Unknown)),
            (vec![Jumps, later], Err(CommitError::Unknown)),
            (vec![], Err(CommitError::Unknown)),
        ] {
            let forwarded = Forwarded::default();
            let applied_under = watch::Sender::new(Some(Epoch { term: 2, node: 1 }));
            let (anothers, _) = Forwarded::default().send(EPOCH, [Txn::new()].into_iter());
            let (batch, mut sent) = forwarded.send(EPOCH, [Txn::new()].into_iter());
            assert!(batch.0.iter().all(|one| one.epoch == Some(EPOCH)));
            for step in &steps {
                match step {
                    Judges => forwarded.judged(&batch, &judged),
                    JudgesAnothers => forwarded.judged(&anothers, &judged),
                    Jumps => forwarded.jumped(),
                    Applies(under) => {
                        applied_under.send_replace(Some(*under));
                    }
                }
            }
            // First as long as the leader may still answer, then when it is known not to.
            let told = match timeout(LATE * 2, sent.judged()).await {
                Ok(outcomes) => Ok(outcomes),
                Err(_) => {
                    let applied_under = applied_under.subscribe();
                    sent.settle(applied_under, Duration::from_secs(4)).await
                }
            };
            assert_eq!(told, expected, "{steps:?}");
            let settled = u64::from(expected != Err(CommitError::Unknown));
            assert_eq!(forwarded.settled(), settled, "{steps:?}");
            assert!(forwarded.waiting.lock().marks.is_empty(), "{steps:?}");
        }
    }
}
