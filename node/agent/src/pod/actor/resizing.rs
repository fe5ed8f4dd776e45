//! Starts an in-place resize of a pod's cgroups, and records its result.
//!
//! A pod's *actor* is the task that runs it, like the kubelet's pod worker.

use caravel_node_state::events::Kind;
use jiff::{SignedDuration, Timestamp};

use super::{Actor, StepResult};
use crate::pod::observed::Stage;
use crate::pod::resize::{self, Change, ResizeError};
use crate::pod::unwind::{self, StepError};

const RETRY: SignedDuration = SignedDuration::from_secs(2);

impl Actor {
    pub(super) fn resize(&mut self) {
        let Some(spec) = &self.pod.spec else { return };
        let change = Box::new(resize::plan_change(spec, &self.observed));
        self.observed.resize.stage = Stage::InProgress;
        let uid = self.uid().to_owned();
        self.spawn(move |executors, _| async move {
            let result = unwind::catch_panic(executors.sandboxes.resize(&uid, &change)).await;
            StepResult::Resized(change, result)
        });
    }

    /// Resets the count of consecutive restarts of a container that is stopped for a resize, so
    /// that it restarts without a back-off.
    pub(super) fn note_resize_restart(&mut self, name: &str, id: &str) {
        let (Some(spec), Some(container)) = (&self.pod.spec, self.container(name)) else {
            return;
        };
        if !resize::needs_restart(spec, &container, id, &self.observed) {
            return;
        }
        let runs = self.observed.attempts.get_mut(name);
        if let Some(last) = runs.and_then(|runs| runs.last_mut()) {
            last.consecutive_restarts = 0;
        }
    }

    /// Records the result of a resize.
    pub(super) fn resized(
        &mut self,
        change: Change,
        result: Result<(), StepError<ResizeError>>,
        now: Timestamp,
    ) {
        let (state, events) = (&mut self.observed.resize, &self.node.events);
        if let Err(error) = result {
            let message = error.to_string();
            // Only the first failure emits an Event, and its retries do not.
            if state.error.is_none() {
                events.pod(
                    &self.pod,
                    Kind::Warning,
                    "ResizeError",
                    format!("Pod resize error: {message}"),
                );
            }
            // The resize may have failed halfway, so the cgroups' values are unknown until all have
            // been written again.
            state.are_cgroups_unknown = true;
            state.error = Some(message.clone());
            let retry_at = now.saturating_add(RETRY).unwrap_or(now);
            state.stage = Stage::Failed { message, retry_at };
            return;
        }
        // A restarted daemon may rewrite the cgroups only as a precaution, which deserves no Event.
        // The retry of a failed resize does get an Event, and is recognized by `error` being set.
        let is_only_rewrite = state.are_cgroups_unknown && state.error.is_none();
        state.are_cgroups_unknown = false;
        state.error = None;
        if !is_only_rewrite {
            events.pod(
                &self.pod,
                Kind::Normal,
                "ResizeCompleted",
                "Pod resize completed",
            );
        }
        // Remember the values that the cgroups have now. `pod_level` has the pod's own
        // `spec.resources`.
        state.pod_cgroup = Some(change.to);
        state.pod_level = change.pod_level;
        let containers = change.containers.into_iter();
        state.containers = containers
            .map(|(id, container)| (id, container.resources.unwrap_or_default()))
            .collect();
        // No resize is in progress any more.
        state.stage = Stage::Absent;
    }
}
