//! Keeps a replica whose disk was rolled back from electing a leader that lacks acknowledged writes (ADR 51).
//!
//! A disk is rolled back when, for example, a virtual machine is restored from a snapshot. The
//! replica cannot distinguish a rollback from a restart. So at each start it asks the other voters
//! where their logs end, which is the *survey*. The replica then votes for a candidate, even for
//! itself, only if the candidate has the entries that other replicas have reported. The
//! [`RollbackGuard`] only withholds votes, so it cannot make Raft unsafe.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::LogId;
use crate::sabotage::{self, Sabotage};

pub(crate) struct RollbackGuard {
    /// Whether the survey is over: the other voters have responded, or have had time to.
    is_open: watch::Sender<bool>,
    /// The newest entry that a leader has reported as committed.
    committed: Mutex<Option<LogId>>,
    /// The newest entry that another voter reported in the survey.
    surveyed: Mutex<Option<LogId>>,
    /// The time from which `surveyed` is ignored. That entry may be uncommitted, and the only
    /// replica that has it may never return. Without an expiry, no candidate could then be elected.
    pub survey_expires: Instant,
}

impl RollbackGuard {
    pub fn new(survey_lifetime: Duration) -> Self {
        RollbackGuard {
            is_open: watch::Sender::new(false),
            committed: Mutex::default(),
            surveyed: Mutex::default(),
            survey_expires: Instant::now() + survey_lifetime,
        }
    }

    pub fn open(&self) {
        self.is_open.send_replace(true);
    }

    /// Waits until the survey is over. Until then this replica must accept no entries. It may have
    /// forgotten that it voted for a newer leader, and would then follow the old, deposed leader.
    pub async fn opened(&self) {
        // `self` holds the sender, so this cannot fail.
        let _ = self.is_open.subscribe().wait_for(|is_open| *is_open).await;
    }

    pub fn record_committed(&self, id: Option<LogId>) {
        let mut committed = self.committed.lock();
        *committed = id.max(*committed);
    }

    pub fn record_surveyed(&self, id: Option<LogId>) {
        let mut surveyed = self.surveyed.lock();
        *surveyed = id.max(*surveyed);
    }

    /// Whether this replica may support a candidate whose log ends at `last`.
    pub fn allows(&self, last: Option<LogId>) -> bool {
        // Tests can turn on this deliberate bug, to check that they detect it.
        if sabotage::on(Sabotage::TrustDisk) {
            return true;
        }
        *self.is_open.borrow()
            && last >= *self.committed.lock()
            && (last >= *self.surveyed.lock() || Instant::now() >= self.survey_expires)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Vote;

    #[tokio::test(start_paused = true)]
    async fn a_candidate_needs_the_entries_that_others_reported() {
        let id = |term, index| Some(LogId::new(Vote::new(term, 1).leader_id, index));
        let guard = RollbackGuard::new(Duration::from_secs(10));
        // Each result is for one of five candidates, ordered from the oldest log to the newest.
        let allowed = || {
            [id(1, 99), id(2, 9), id(2, 10), id(2, 20), id(3, 11)].map(|last| guard.allows(last))
        };
        assert_eq!(allowed(), [false; 5], "before the survey");
        guard.open();
        assert_eq!(allowed(), [true; 5]);
        guard.record_committed(id(2, 10));
        guard.record_committed(None);
        assert_eq!(allowed(), [false, false, true, true, true]);
        guard.record_surveyed(id(2, 20));
        guard.record_surveyed(id(1, 99));
        assert_eq!(allowed(), [false, false, false, true, true]);
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(
            allowed(),
            [false, false, true, true, true],
            "the surveyed entry expires, but the committed entry does not"
        );
    }
}
