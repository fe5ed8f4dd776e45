//! Turns a renewal of the Lease into deadlines.
//!
//! A term that is still valid is extended. Any other pod needs a read that begins after the renewal: until then the leader may have
//! revoked it, deleted it, and removed the revocation again.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use caravel_api::{ObjectMetaExt as _, ObjectName};
use caravel_runtime::deadlines::{Term, now};
use k8s_openapi::api::core::v1::Pod;

use super::{Actor, Ledger};

/// The content of a renewal, fixed before it is sent.
pub struct Renewal {
    /// The UIDs that the Lease is to list.
    pub listed: BTreeSet<String>,
    /// The time that the leader must wait for them.
    pub seconds: u32,
    /// The pods that opt out.
    unlisted: BTreeSet<String>,
    deadline: Duration,
}

impl Ledger {
    pub fn is_empty(&self) -> bool {
        self.entries.lock().is_empty()
    }

    /// The time until the last deadline.
    pub fn time_left(&self) -> Duration {
        let entries = self.entries.lock();
        let deadlines = entries.keys().filter_map(|uid| match self.term(uid) {
            Term::Valid(deadline) => Some(deadline),
            Term::Expired(_) | Term::Stopped => None,
        });
        deadlines.max().unwrap_or_default().saturating_sub(now())
    }

    /// Completes when a pod waits for a renewal.
    pub async fn until_urgent(&self) {
        self.urgent.notified().await;
    }

    /// Call it before the request is sent, with the result of [`crate::Enforcer::ensure`].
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

    /// Applies a renewal that was stored in a Lease with these `revoked` pods. Returns the pods to read and [`Self::confirm`].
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
                // The machine's clock has stood still.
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

    /// `read` is the pod that has this one's name, by a consistent read after [`Self::extend`].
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
            // No actor may ever come to release it.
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

    /// Ends an attempt to renew, and wakes the pods' actors.
    pub fn finish(&self, problem: Option<String>) {
        self.attempts.send_replace(problem);
    }
}
