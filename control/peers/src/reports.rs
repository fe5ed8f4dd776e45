//! Records what the other servers (*peers*) report in their responses: whether their disk is full,
//! whether they refuse this server's calls, and whether this server was removed from the cluster.

use crate::call::refuses;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::watch;
use tonic::Status;

/// The metadata key of a response that tells a server that it was removed.
pub(crate) const REMOVED: &str = "caravel-removed";

/// The state that the peers last reported about themselves and about this server.
#[derive(Default)]
pub(crate) struct PeerReports {
    removed: watch::Sender<bool>,
    /// The IDs of the peers whose disk is full.
    full: Mutex<BTreeSet<u64>>,
    /// The peers that refuse this server, with their reasons.
    refused: Mutex<BTreeMap<u64, String>>,
}

impl PeerReports {
    /// Records a successful response from the peer `id`, which says whether the peer's disk is
    /// full. Heartbeats are frequent enough to keep that information up to date.
    pub(crate) fn record_response(&self, id: u64, is_disk_full: bool) {
        {
            let mut known = self.full.lock();
            match is_disk_full {
                true => known.insert(id),
                false => known.remove(&id),
            };
        }
        if self.refused.lock().remove(&id).is_some() {
            tracing::info!(server = id, "the server no longer refuses this one");
        }
    }

    /// Records that this server was removed, if the status of a failed call says so.
    pub(crate) fn record_if_removed(&self, status: &Status) {
        if status.metadata().contains_key(REMOVED) {
            self.removed
                .send_if_modified(|removed| !std::mem::replace(removed, true));
        }
    }

    /// Records that the peer `id` refuses this server's calls, if `status` is such a refusal. The
    /// refusal recurs with every heartbeat, so each reason is logged only once.
    pub(crate) fn record_if_refused(&self, id: u64, status: &Status) {
        if !refuses(status) {
            return;
        }
        let why = status.message();
        let before = self.refused.lock().insert(id, why.to_owned());
        if before.as_deref() != Some(why) {
            tracing::warn!(server = id, why, "the server refuses this one");
        }
    }

    pub(crate) fn removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    pub(crate) fn full(&self) -> BTreeSet<u64> {
        self.full.lock().clone()
    }

    #[cfg(test)]
    fn refused(&self) -> usize {
        self.refused.lock().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_report_counts() {
        let reports = PeerReports::default();
        reports.record_response(2, true);
        reports.record_response(3, false);
        assert_eq!(reports.full(), BTreeSet::from([2]));
        reports.record_response(2, false);
        assert_eq!(reports.full(), BTreeSet::new());
        for (status, is_refusal) in [
            (Status::unavailable("gone"), false),
            (Status::aborted("again"), false),
            (Status::failed_precondition("another cluster"), true),
            (Status::permission_denied("no server"), true),
        ] {
            reports.record_if_refused(2, &status);
            assert_eq!(reports.refused(), usize::from(is_refusal), "{status}");
            reports.record_response(2, false);
            assert_eq!(reports.refused(), 0);
        }
        assert!(!*reports.removed().borrow());
    }
}
