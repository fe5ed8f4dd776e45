//! Turns a renewal of the node's Lease into new deadlines for its fenced pods. A *fenced* pod has
//! opted in to run only while its node keeps renewing its Lease. The `Ledger` has an entry for each
//! fenced pod of the node.
//!
//! If the node stops renewing, it kills those pods at their deadlines. The control plane's leader
//! then *revokes* them: it records their UIDs in the Lease, and deletes them so that they can run
//! elsewhere.
//!
//! A renewal calls `begin`, writes the Lease, and then calls `extend`, `confirm` and
//! `record_attempt`. Their effect on a pod depends on its `Term`, which is the state of its
//! deadline:
//!
//! ```text
//! Valid      the deadline is ahead               `extend` moves the deadline
//! Expired    the deadline has passed             nothing happens until the pod is killed
//! Stopped    the pod has been killed             `confirm` can make it `Valid` again
//! ```
//!
//! A pod's *actor* is the task that runs its containers. The actor is `Absent` until it first
//! contacts the ledger, and then `Active`. It is `Waiting` once it has seen that the pod was
//! killed.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_runtime::deadlines::{Term, now};
use k8s_openapi::api::core::v1::Pod;

use super::{Actor, Ledger};

/// The content of a renewal, fixed before it is sent.
pub struct Renewal {
    /// The UIDs of the fenced pods, which the renewal lists in an annotation of the Lease.
    pub listed: BTreeSet<String>,
    /// How long the leader must wait after this renewal before it may treat the listed pods as
    /// stopped.
    pub leader_wait_seconds: u32,
    /// The UIDs of the pods that have opted out, by removing their `caravel.io/fencing` annotation.
    /// The renewal no longer lists them. Once it has succeeded, they are *released*: their
    /// deadlines and entries are deleted.
    opted_out: BTreeSet<String>,
    /// The pods' new deadline if the renewal succeeds. It is computed before the request is sent,
    /// so that a slow response cannot let the pods run longer than the leader waits.
    deadline: Duration,
}

impl Ledger {
    pub fn is_empty(&self) -> bool {
        self.entries.lock().is_empty()
    }

    /// The time until the latest deadline of any pod.
    pub fn time_left(&self) -> Duration {
        let entries = self.entries.lock();
        let deadlines = entries.keys().filter_map(|uid| match self.term(uid) {
            Term::Valid(deadline) => Some(deadline),
            Term::Expired(_) | Term::Stopped => None,
        });
        deadlines.max().unwrap_or_default().saturating_sub(now())
    }

    /// Completes when a pod needs a renewal before it can start.
    pub async fn until_renewal_is_requested(&self) {
        self.urgent.notified().await;
    }

    /// Prepares a renewal. Call it before the request is sent. The leader's wait is extended by the
    /// timeout of the machine's watchdog device, as [`crate::Enforcer::ensure`] returns it.
    pub fn begin(&self, watchdog_timeout: Duration) -> Renewal {
        let entries = self.entries.lock();
        let (listed, opted_out) = entries
            .keys()
            .cloned()
            .partition(|uid| entries[uid].is_opted_in);
        drop(entries);
        Renewal {
            listed,
            opted_out,
            leader_wait_seconds: self.settings.wait(self.time_left(), watchdog_timeout),
            deadline: self.settings.deadline(now()),
        }
    }

    /// Extends the deadlines after the Lease was written. `revoked` has the UIDs of the revoked
    /// pods, from the API server's response. Returns the pods that the caller must read and
    /// [`Self::confirm`].
    ///
    /// A new or stopped pod may start only after that read. Its absence from `revoked` proves
    /// nothing, because the leader removes a UID from the Lease once it has deleted the pod.
    pub fn extend(
        &self,
        renewal: &Renewal,
        revoked: &BTreeSet<String>,
    ) -> io::Result<Vec<(String, ObjectName)>> {
        let entries = self.entries.lock();
        let mut pods_to_read = Vec::new();
        for uid in renewal.listed.iter().chain(&renewal.opted_out) {
            let Some(entry) = entries.get(uid) else {
                continue;
            };
            let is_revoked = revoked.contains(uid);
            let needs_read = match (self.term(uid), is_revoked) {
                // The pod is revoked, which happens only after its deadline. This machine's clock
                // must have stood still, so expire the pod now.
                (Term::Valid(_), true) => {
                    self.deadlines.set(uid, Duration::ZERO)?;
                    false
                }
                // The pod is not revoked, which is the normal case. It is read only if it was never
                // confirmed, or if it has opted out and `confirm` has to release it.
                (Term::Valid(_), false) => {
                    self.deadlines.set(uid, renewal.deadline)?;
                    !entry.is_confirmed || renewal.opted_out.contains(uid)
                }
                // The pod was killed, but is not revoked. `confirm` can resume or release it,
                // unless its actor has not noticed the kill yet.
                (Term::Stopped, false) => entry.actor != Actor::Active,
                // A revoked pod stays stopped. An expired pod must be killed first.
                (Term::Stopped, true) | (Term::Expired(_), _) => false,
            };
            if needs_read {
                pods_to_read.push((uid.clone(), entry.name.clone()));
            }
        }
        Ok(pods_to_read)
    }

    /// Lets the pod run if it still belongs to this node. `current` is the Pod that the API server
    /// has under this pod's name, if any, from a consistent read after [`Self::extend`].
    pub fn confirm(&self, renewal: &Renewal, uid: &str, current: Option<&Pod>) -> io::Result<()> {
        let pod = current.filter(|pod| pod.metadata.uid() == uid);
        // The leader deletes a revoked pod with a grace period of zero. A finalizer can keep that
        // object in the API, but the pod no longer belongs to this node.
        let is_still_on_node =
            pod.is_some_and(|pod| pod.metadata.deletion_grace_period_seconds != Some(0));
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(uid) else {
            return Ok(());
        };
        match (self.term(uid), entry.actor) {
            // `extend` has already moved this pod's deadline, so it is only marked as confirmed.
            (Term::Valid(_), _) if is_still_on_node => {}
            // The actor waits to run the pod again. Unlike `set`, `grant` also clears the `Stopped`
            // state.
            (Term::Stopped, Actor::Waiting) if is_still_on_node => {
                self.deadlines.grant(uid, renewal.deadline)?;
                entry.actor = Actor::Active;
                tracing::info!(pod = %entry.name, "a fenced pod is still this node's, and may run again");
            }
            // Normally a pod's actor releases the pod during cleanup. This pod was deleted and has
            // no actor, so it is released here.
            (Term::Stopped, Actor::Absent) if pod.is_none() => {
                drop(entries);
                return self.release(uid);
            }
            // The pod no longer belongs to this node, or cannot resume yet.
            _ => return Ok(()),
        }
        entry.is_confirmed = true;
        drop(entries);
        // The pod has opted out, and the Lease no longer lists it.
        if renewal.opted_out.contains(uid) {
            self.release(uid)?;
        }
        Ok(())
    }

    /// Tells the pods' actors that a renewal attempt is over. `problem` is its error, if it failed.
    pub fn record_attempt(&self, problem: Option<String>) {
        self.attempts.send_replace(problem);
    }
}
