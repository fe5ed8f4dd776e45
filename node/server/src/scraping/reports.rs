//! Buffers this node's changes in load, such as a rise in a pod's CPU usage, until the control
//! plane's leader collects them with a long poll. The leader uses them for autoscaling (ADR 62).
//! The node does not monitor load while no leader polls.
//!
//! In [`Changes`], rises in load (`pods` and `objects`) are delivered once. The current state is
//! part of every response: the Services with recent requests (`in_use`), and the pods with open
//! requests (`busy`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use caravel_scrape::changes::{Changes, LONGEST_POLL, MAX_ITEMS, Poll};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The node monitors load for this long after the last poll began. A leader election takes less
/// time, so monitoring continues through a change of leader.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct LoadReports {
    pending: watch::Sender<Pending>,
    interest: watch::Sender<Interest>,
}

#[derive(Default)]
struct Pending {
    changes: Changes,
    has_changes: bool,
    /// The sequence number of the newest poll. Only the newest poll gets the changes, since an
    /// older poll may belong to a dead leader.
    newest_poll: u64,
}

/// The last poll's request: until when to monitor load, and the UIDs of the pods to monitor.
#[derive(Default)]
struct Interest {
    until: Option<Instant>,
    pods: Arc<BTreeSet<String>>,
}

impl LoadReports {
    /// Serves a poll. Returns when there are changes, when the poll's wait expires, or when a newer
    /// poll arrives. A leader's first poll returns at once.
    pub async fn poll(&self, poll: Poll) -> Changes {
        // Tell the tasks that monitor load what this leader wants.
        self.interest.send_replace(Interest {
            until: Some(Instant::now() + IDLE_TIMEOUT),
            pods: Arc::new(poll.pods.into_iter().take(MAX_ITEMS).collect()),
        });
        // Become the newest poll, which makes any older poll return without changes.
        let mut this_poll = 0;
        self.pending.send_modify(|pending| {
            pending.newest_poll += 1;
            pending.has_changes |= poll.is_first;
            this_poll = pending.newest_poll;
        });
        let mut pending = self.pending.subscribe();
        let wait_for_changes = async {
            _ = pending
                .wait_for(|pending| pending.has_changes || pending.newest_poll != this_poll)
                .await
        };
        let wait = Duration::from_secs(poll.wait_seconds.into());
        _ = timeout(wait.min(LONGEST_POLL), wait_for_changes).await;
        // Take the changes, unless a newer poll has arrived in the meantime.
        let mut changes = Changes::default();
        self.pending.send_if_modified(|pending| {
            if pending.newest_poll == this_poll {
                changes = std::mem::take(&mut pending.changes);
                // Keep the current state, so that a new leader gets it too.
                pending.changes.in_use.clone_from(&changes.in_use);
                pending.changes.busy.clone_from(&changes.busy);
                pending.has_changes = false;
            }
            // Other polls need not be woken.
            false
        });
        changes
    }

    /// Applies `change` to the pending changes, and completes the leader's poll if there is
    /// anything to report.
    pub fn add(&self, change: impl FnOnce(&mut Changes)) {
        self.pending.send_modify(|pending| {
            // If any pod was busy, report even an empty result, so that the leader learns that the
            // last pod has become idle.
            pending.has_changes |= !pending.changes.busy.is_empty();
            change(&mut pending.changes);
            pending.changes.truncate();
            pending.has_changes |= pending.changes != Changes::default();
        });
    }

    /// Waits until a leader is polling and, if `needs_pods`, has selected some pods. Returns the
    /// UIDs of the selected pods.
    pub async fn wait_for_interest(&self, needs_pods: bool) -> Arc<BTreeSet<String>> {
        let is_wanted = |interest: &Interest| {
            let is_leader_polling = interest.until.is_some_and(|until| until > Instant::now());
            let lacks_pods = needs_pods && interest.pods.is_empty();
            is_leader_polling && !lacks_pods
        };
        let mut interest = self.interest.subscribe();
        let wanted = interest.wait_for(is_wanted).await;
        wanted
            .map(|interest| interest.pods.clone())
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_scrape::changes::{Object, ServiceInUse};

    fn poll(is_first: bool) -> Poll {
        Poll {
            is_first,
            wait_seconds: u32::MAX,
            ..Poll::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn changes_go_to_the_newest_poll_and_a_new_leader_learns_what_is_in_use() {
        let (reports, start) = (LoadReports::default(), Instant::now());
        let add_changes = async {
            reports.add(|changes| changes.in_use.push(ServiceInUse::default()));
            reports.add(|changes| changes.objects.push(Object::default()));
        };
        // Two polls wait, and then the changes arrive. Only the second poll may get them.
        let (old, new, ()) =
            tokio::join!(biased; reports.poll(poll(false)), reports.poll(poll(false)), add_changes);
        assert_eq!(old, Changes::default());
        assert_eq!((new.in_use.len(), new.objects.len()), (1, 1));
        // A new leader gets the current state at once, but not the event that was delivered.
        let first = reports.poll(poll(true)).await;
        assert_eq!((first.in_use.len(), first.objects.len()), (1, 0));
        assert_eq!(start.elapsed(), Duration::ZERO);

        // With nothing to report, a poll waits for as long as it may.
        reports.add(|changes| changes.in_use.clear());
        assert_eq!(reports.poll(poll(false)).await, Changes::default());
        assert_eq!(start.elapsed(), LONGEST_POLL);
        // The leader has selected no pods, so the first wait times out. By then the last poll is
        // older than `IDLE_TIMEOUT`, so the second wait times out too.
        assert!(
            timeout(IDLE_TIMEOUT, reports.wait_for_interest(true))
                .await
                .is_err()
        );
        assert!(
            timeout(IDLE_TIMEOUT, reports.wait_for_interest(false))
                .await
                .is_err()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn busy_pods_are_reported_repeatedly_and_once_more_when_idle() {
        let (reports, start) = (LoadReports::default(), Instant::now());
        reports.add(|changes| changes.busy.push("192.0.2.1".to_owned()));
        for is_first in [false, true] {
            assert_eq!(reports.poll(poll(is_first)).await.busy.len(), 1);
        }
        reports.add(|changes| changes.busy.clear());
        assert_eq!(reports.poll(poll(false)).await, Changes::default());
        assert_eq!(start.elapsed(), Duration::ZERO);
    }
}
