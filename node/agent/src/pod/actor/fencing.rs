//! Tracks whether a fenced pod may run. A *fenced* pod has opted in to run only while its node
//! keeps renewing its Lease. The node's *ledger* records a deadline for each such pod. From the
//! deadline, it derives the pod's *permit*, which says whether the pod may run (ADR 90).
//!
//! When the deadline passes, a process outside the daemon kills the containers. The pod's *actor*,
//! the task that runs it, only refrains from starting new containers.

use caravel_fencing::Permit;
use caravel_node_state::events::Kind;
use caravel_node_state::pods::is_static;
use caravel_pod::fencing::{ANNOTATION, LEASE};
use jiff::Timestamp;

use super::Actor;
use crate::pod::plan;
use crate::pod::termination::FENCED;

impl Actor {
    /// Warns about an invalid value of the fencing annotation. With a typo the pod is not fenced,
    /// and without the warning nobody would notice until the pod's machine fails.
    pub(super) fn check_fencing_annotation(&self) {
        let annotations = self.pod.metadata.annotations.as_ref();
        if annotations
            .and_then(|all| all.get(ANNOTATION))
            .is_some_and(|value| value != LEASE)
        {
            let message =
                format!("The pod is not fenced: the annotation {ANNOTATION} must be {LEASE:?}");
            self.node
                .events
                .pod(&self.pod, Kind::Warning, "InvalidFencing", message);
        }
    }

    /// Updates the pod's permit from the ledger. `problem` is the error of the last Lease renewal,
    /// if it failed.
    pub(super) fn update_fencing_permit(&mut self, mut problem: Option<String>, now: Timestamp) {
        let ledger = &self.executors.fencing;
        let mut recorded = Ok(());
        if !is_static(self.uid()) && !plan::is_terminating(&self.pod, &self.observed, now) {
            // Add the pod to the ledger, or update it, according to its fencing annotation.
            recorded = ledger.follow(&self.pod);
        }
        let may_be_running = self.observed.may_be_running();
        let mut permit = ledger.permit(self.uid(), may_be_running);
        if let Err(error) = recorded {
            permit = Permit::Unconfirmed;
            problem = Some(format!("record the pod: {error}"));
        }
        let has_expired = |permit| matches!(permit, Permit::Expired | Permit::Stopped);
        if has_expired(permit) {
            // Report the expiry once, and only if a container has run. `attempts` has the runs of
            // each container.
            if !has_expired(self.observed.permit) && !self.observed.attempts.is_empty() {
                tracing::warn!(
                    pod = self.pod.metadata.name,
                    namespace = self.pod.metadata.namespace,
                    "{FENCED}"
                );
                self.node
                    .events
                    .pod(&self.pod, Kind::Warning, "Fenced", FENCED);
            }
            // The containers did not fail, so reset their count of consecutive restarts. They then
            // restart without a back-off.
            for attempt in self.observed.attempts.values_mut().flatten() {
                attempt.consecutive_restarts = 0;
            }
        }
        // Once the pod is terminating, `is_stopped_by_fencing` keeps its value.
        if self.observed.terminating_since.is_none() && !caravel_pod::status::is_terminal(&self.pod)
        {
            self.observed.is_stopped_by_fencing = has_expired(permit);
        }
        self.observed.permit = permit;
        self.observed.lease_problem = problem.filter(|_| !permit.allows_starts());
    }
}
