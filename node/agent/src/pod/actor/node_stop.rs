//! Stops a pod's containers on the node's initiative: for an eviction, a shutdown, or a new pod
//! CIDR. It also recovers the pod's IP address after a restart of the daemon.
//!
//! A pod's *actor* is the task that runs it, like the kubelet's pod worker.
//!
//! A stop request from the node either *terminates* the pod for good, or *suspends* it. A suspended
//! pod's containers are stopped, but run again later. While a pod is suspended,
//! `observed.suspended` holds the longest grace period for its containers, in seconds.

use std::time::Duration;

use caravel_api::ObjectMetaExt;
use caravel_node_state::events::Kind;
use jiff::Timestamp;
use tokio::time::Instant;

use super::Actor;
use crate::pod::observed::{Attempt, Stage};
use crate::pod::status::phase;
use crate::pod::termination::{Cause, StopRequest};
use crate::pod::{marker, plan};

impl Actor {
    /// Applies the node's request to terminate or suspend the pod. This is idempotent. A pod whose
    /// final phase is already decided is only suspended, so that it keeps that phase.
    pub(super) fn apply_stop_request(&mut self, stop_request: StopRequest, now: Timestamp) {
        let requested_grace = stop_request.grace();
        // This is the shortest grace period that any earlier request has set.
        let previous_grace_limit = plan::grace_limit(&self.observed);
        let is_phase_decided = phase::outcome(&self.pod, &self.observed, now).is_final();
        match (stop_request, &mut self.observed.termination) {
            // The node already terminates the pod, so only the grace period can shrink.
            (StopRequest::Terminate(_), Some(known)) => {
                known.grace = known.grace.min(requested_grace)
            }
            // This is the first request to terminate the pod.
            (StopRequest::Terminate(termination), no_termination_yet) if !is_phase_decided => {
                if termination.cause != Cause::Shutdown {
                    let message = termination.message.clone();
                    self.node
                        .events
                        .pod(&self.pod, Kind::Warning, "Evicted", message);
                }
                let uid = self.pod.metadata.uid();
                // Save the reason to disk, because the machine may shut down before the pod's
                // status is written.
                caravel_host::blocking(|| {
                    marker::save_termination(self.node.paths.data_dir(), uid, &termination)
                });
                *no_termination_yet = Some(termination);
            }
            // The request is to suspend the pod, or the pod's final phase is already decided.
            _ => {
                let suspension_grace = self.observed.suspended.unwrap_or(requested_grace);
                self.observed.suspended = Some(suspension_grace.min(requested_grace));
            }
        }
        if requested_grace < previous_grace_limit {
            self.stop_within(requested_grace);
        }
    }

    /// Shortens the grace period of the containers that are already stopping to at most `seconds`
    /// from now.
    pub(super) fn stop_within(&self, seconds: i64) {
        let Some(new_deadline) =
            Instant::now().checked_add(Duration::from_secs(seconds.unsigned_abs()))
        else {
            return;
        };
        for deadline in self.deadlines.values() {
            deadline.send_if_modified(|at| {
                let is_earlier = new_deadline < *at;
                *at = new_deadline.min(*at);
                is_earlier
            });
        }
    }

    /// Takes a running pod's IP address from the node's address allocations on disk. If the pod
    /// got its address while no API server was reachable, its status lacks the address. The probes
    /// of its running containers need the address at once.
    ///
    /// The sandbox is marked as absent, so that its setup step runs again. The step finds the
    /// existing sandbox, and also recovers a dual-stack pod's second address.
    pub(super) fn adopt_address(&mut self) {
        if self.netns.is_none() || !self.observed.may_be_running() {
            return;
        }
        let stored = self.executors.network.stored_address(self.uid());
        if stored.is_some() && stored != self.observed.ip {
            self.observed.sandbox = Stage::Absent;
            self.observed.ip = stored;
            self.observed.second_ip = None;
        }
    }

    /// Once the network is ready, a pod that was waiting for it skips the rest of its back-off.
    fn end_network_back_off(&mut self) {
        if self.awaits_network
            && matches!(self.observed.sandbox, Stage::Failed { .. })
            && self.executors.network.wait_reason(&self.pod).is_none()
        {
            self.observed.sandbox = Stage::Absent;
        }
    }

    /// Whether the pod's IP address belongs to a former pod CIDR or network mode of the node.
    fn has_outdated_address(&self) -> bool {
        let (Some(ip), Some(_)) = (self.observed.ip, &self.netns) else {
            return false;
        };
        self.executors.network.is_outdated(self.uid(), ip)
    }

    /// Restarts the pod with a new IP address if its address is outside the node's pod CIDR, or was
    /// assigned before the node's `pod-network` setting changed. Such a pod is unreachable, and
    /// another node may assign the same address.
    ///
    /// This takes several syncs. The first suspends the pod, which stops its containers. A later
    /// one finds them stopped, forgets the old sandbox and resumes the pod.
    pub(super) fn replace_outdated_address(&mut self, now: Timestamp) {
        self.end_network_back_off();
        if !self.has_outdated_address() || plan::is_terminating(&self.pod, &self.observed, now) {
            return;
        }
        if self.observed.suspended.is_none() {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            self.node
                .events
                .pod(&self.pod, Kind::Normal, "SandboxChanged", message);
            // Suspend the pod without shortening its grace period.
            self.observed.suspended = Some(i64::MAX);
        }
        // Once all containers have stopped, forget the old sandbox and resume the pod. While the
        // node is shutting down, the pod stays suspended, so that its containers do not restart.
        if !self.observed.may_be_running() && !self.node.health.borrow().is_shutting_down() {
            let attempts = self.observed.attempts.values_mut().flatten();
            attempts.for_each(Attempt::mark_from_old_sandbox);
            self.observed.sandbox = Stage::Absent;
            self.observed.ip = None;
            self.observed.second_ip = None;
            self.observed.suspended = None;
            self.observed.terminating_since = None;
        }
    }
}
