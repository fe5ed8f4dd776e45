//! Tracks whether a fenced pod may run (ADR 90). A *fenced* pod has opted in to run only while its
//! node keeps renewing its Lease.
//!
//! When the renewals stop, a process outside the daemon kills the containers. The `Actor`, the task
//! that runs the pod, only refrains from starting new ones.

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

    /// Updates the pod's permit, which says whether it may run. The permit comes from the node's
    /// ledger, which records a deadline for each fenced pod. `problem` is the error of the last
    /// Lease renewal, if it failed.
    pub(super) fn update_fencing_permit(&mut self, mut problem: Option<String>, now: Timestamp) {
        let ledger = &self.executors.fencing;
        let needs_recording =
            !is_static(self.uid()) && !plan::is_terminating(&self.pod, &self.observed, now);
        let recording_error = if needs_recording {
            // Add the pod to the ledger, or update it, according to its fencing annotation.
            ledger.follow(&self.pod).err()
        } else {
            None
        };
        let may_be_running = self.observed.may_be_running();
        let mut permit = ledger.permit(self.uid(), may_be_running);
        // A pod that could not be recorded in the ledger must not start containers.
        if let Some(error) = recording_error {
            permit = Permit::Unconfirmed;
            problem = Some(format!("record the pod: {error}"));
        }
        if has_expired(permit) {
            let is_newly_expired = !has_expired(self.observed.permit);
            let has_run_a_container = !self.observed.attempts.is_empty();
            if is_newly_expired && has_run_a_container {
                self.report_fenced();
            }
            self.reset_restart_back_off();
        }
        // Record whether fencing has stopped the pod. Once the pod is terminating or has finished,
        // the recorded value no longer changes.
        if self.observed.terminating_since.is_none() && !caravel_pod::status::is_terminal(&self.pod)
        {
            self.observed.is_stopped_by_fencing = has_expired(permit);
        }
        self.observed.permit = permit;
        // The pod's status shows the problem only while the permit keeps containers from starting.
        self.observed.lease_problem = if permit.allows_starts() {
            None
        } else {
            problem
        };
    }

    fn report_fenced(&self) {
        tracing::warn!(
            pod = self.pod.metadata.name,
            namespace = self.pod.metadata.namespace,
            "{FENCED}"
        );
        self.node
            .events
            .pod(&self.pod, Kind::Warning, "Fenced", FENCED);
    }

    /// Lets the containers restart without a back-off, because they were killed and did not fail.
    fn reset_restart_back_off(&mut self) {
        for attempt in self.observed.attempts.values_mut().flatten() {
            attempt.consecutive_restarts = 0;
        }
    }
}

/// Whether the pod's deadline has passed. The permit is then `Expired` while the pod is being
/// killed, and `Stopped` afterwards.
fn has_expired(permit: Permit) -> bool {
    matches!(permit, Permit::Expired | Permit::Stopped)
}
