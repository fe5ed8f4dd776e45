//! Turns a renewal of the Lease into deadlines. The renewer calls `begin`, writes the Lease, calls
//! `extend`, reads and `confirm`s each pod that `extend` returns, and calls `finish`.
//!
//! A term that is still valid is simply extended. A new or stopped pod also needs a read that
//! begins after the renewal, because the leader may meanwhile have revoked it, deleted it, and
//! removed the revocation again.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_runtime::deadlines::{Term, now};
use k8s_openapi::api::core::v1::Pod;

use super::{Actor, Ledger};

/// The content of a renewal, fixed before it is sent.
pub struct Renewal {
    /// The UIDs of the pods to list in the Lease.
    pub listed: BTreeSet<String>,
    /// How long the leader must wait before it may treat those pods as stopped.
    pub seconds: u32,
    /// The pods whose annotation was removed.
    unlisted: BTreeSet<String>,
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
    pub async fn until_urgent(&self) {
        self.urgent.notified().await;
    }

    /// Prepares a renewal. Call it before the request is sent, with the result of
    /// [`crate::Enforcer::ensure`].
    pub fn begin(&self, watchdog: Duration) -> Renewal {
        let entries = self.entries.lock();
        let (listed, unlisted) = entries
            .keys()
            .cloned()
            .partition(|uid| entries[uid].is_wanted);
        drop(entries);
        Renewal {
            listed,
            unlisted,
            seconds: self.settings.wait(self.time_left(), watchdog),
            deadline: self.settings.deadline(now()),
        }
    }

    /// Extends the deadlines after the Lease was written. `revoked` are the pods that the stored
    /// Lease revokes. Returns the pods that the caller must read and [`Self::confirm`].
    pub fn extend(
        &self,
        renewal: &Renewal,
        revoked: &BTreeSet<String>,
    ) -> io::Result<Vec<(String, ObjectName)>> {
        let entries = self.entries.lock();
        let mut unconfirmed = Vec::new();
        for uid in renewal.listed.iter().chain(&renewal.unlisted) {
            let Some(entry) = entries.get(uid) else {
                continue;
            };
            let needs_read = match (self.term(uid), revoked.contains(uid)) {
                // The pod was revoked before its deadline, so this machine's clock must have stood
                // still.
                (Term::Valid(_), true) => {
                    self.deadlines.set(uid, Duration::ZERO)?;
                    false
                }
                (Term::Valid(_), false) => {
                    self.deadlines.set(uid, renewal.deadline)?;
                    !entry.is_confirmed || renewal.unlisted.contains(uid)
                }
                (Term::Stopped, false) => entry.actor != Actor::Active,
                (Term::Stopped, true) | (Term::Expired(_), _) => false,
            };
            unconfirmed.extend(needs_read.then(|| (uid.clone(), entry.name.clone())));
        }
        Ok(unconfirmed)
    }

    /// Lets the pod run if it still belongs to this node. `read` is the pod of its name, from a
    /// consistent read after [`Self::extend`].
    pub fn confirm(&self, renewal: &Renewal, uid: &str, read: Option<&Pod>) -> io::Result<()> {
        let pod = read.filter(|pod| pod.metadata.uid() == uid);
        // The leader deletes a revoked pod without a grace period, and a finalizer may keep it.
        let is_own = pod.is_some_and(|pod| pod.metadata.deletion_grace_period_seconds != Some(0));
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(uid) else {
            return Ok(());
        };
        match (self.term(uid), entry.actor) {
            (Term::Valid(_), _) if is_own => {}
            (Term::Stopped, Actor::Waiting) if is_own => {
                self.deadlines.grant(uid, renewal.deadline)?;
                entry.actor = Actor::Active;
                tracing::info!(pod = %entry.name, "a fenced pod is still this node's, and may run again");
            }
            // The pod is deleted and has no actor, so nothing else would release it.
            (Term::Stopped, Actor::Absent) if pod.is_none() => {
                drop(entries);
                return self.release(uid);
            }
            _ => return Ok(()),
        }
        entry.is_confirmed = true;
        drop(entries);
        if renewal.unlisted.contains(uid) {
            self.release(uid)?;
        }
        Ok(())
    }

    /// Completes a renewal attempt, and wakes the pods' actors.
    pub fn finish(&self, problem: Option<String>) {
        self.attempts.send_replace(problem);
    }
}
