//! Reads the state of a pod's containers from the runtime, and updates their metrics.
//!
//! An `Actor` is the task that runs one pod, like the kubelet's pod worker. An *attempt* is one run
//! of a container, with its own container ID.

use std::time::Instant;

use caravel_node_state::metrics::{self, METRICS, NO_LABELS};
use caravel_runtime::ContainerState;
use k8s_openapi::api::core::v1::{ContainerUser, LinuxContainerUser, Pod};

use super::Actor;
use crate::pod::observed::{Attempt, Stage};
use crate::pod::steps::logs;

/// An attempt that has just been found to have exited.
struct ExitedAttempt {
    /// The container's name in the pod's spec.
    name: String,
    id: String,
    restart_count: u32,
    succeeded: bool,
}

impl Actor {
    /// Reads the state of every attempt that is `Running` or `Creating`, and handles those that
    /// have exited.
    pub(super) async fn inspect(&mut self) {
        let now = caravel_api::time::now_micro();
        let began = Instant::now();
        let mut exited = Vec::new();
        for (name, attempts) in &mut self.observed.attempts {
            for attempt in attempts
                .iter_mut()
                .filter(|attempt| attempt.may_be_running())
            {
                // If the call hangs, this guard lets the daemon's task supervisor notice it.
                let _stall_guard = caravel_supervisor::busy();
                let state = match self.executors.containers.runtime().state(&attempt.id).await {
                    Ok(state) => state,
                    Err(caravel_runtime::RuntimeError::NoContainer(_)) => ContainerState::Lost,
                    Err(error) => {
                        tracing::warn!(container = attempt.id, %error, "container's state not read");
                        continue;
                    }
                };
                if !state.is_running() {
                    // This serves as the exit time if the runtime has recorded none.
                    attempt.exit_seen_at = now;
                    exited.push(ExitedAttempt {
                        name: name.clone(),
                        id: attempt.id.clone(),
                        restart_count: attempt.restart_count,
                        succeeded: matches!(&state, ContainerState::Exited(exit) if exit.code == 0),
                    });
                }
                // Count only a change from `Running`. A restarted daemon recovers an attempt that
                // has already exited as `Creating`, and that exit may have been counted before.
                let was_running = matches!(attempt.state, ContainerState::Running(_));
                attempt.state = state;
                if was_running {
                    count_if_exited(&self.pod, name, attempt);
                }
            }
        }
        // The kubelet calls such a pass over the containers a relist.
        metrics::observe(&METRICS.relist, &[], began);
        if let Some(last) = self.inspected_at.replace(began) {
            metrics::observe(&METRICS.relist_interval, &[], last);
        }
        self.read_users().await;
        // Refresh the health of the devices that plugins gave to the containers.
        self.observed.devices = self.executors.sandboxes.devices().health(self.uid());
        // If the containers share a PID namespace, the sandbox's PID 1 may have died together with
        // them. Marking the sandbox as absent makes the actor check the sandbox again before it
        // starts a container.
        let shares_pids = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.share_process_namespace)
            == Some(true);
        if shares_pids
            && !exited.is_empty()
            && self.observed.sandbox.is_ready()
            && !self.observed.cleanup_started
        {
            self.observed.sandbox = Stage::Absent;
        }
        for attempt in exited {
            self.record_exited_attempt(attempt);
        }
    }

    /// Stops the attempt's probes, and reads its termination message.
    fn record_exited_attempt(&mut self, exited: ExitedAttempt) {
        let ExitedAttempt {
            name,
            id,
            restart_count,
            succeeded,
        } = exited;
        self.stop_probes(&id);
        let message_path = self
            .node
            .paths
            .message_path(&self.pod, &name, restart_count);
        let log_path = self.node.paths.log_path(&self.pod, &name, restart_count);
        let falls_back_to_logs = self.container(&name).is_some_and(|container| {
            container.termination_message_policy.as_deref() == Some("FallbackToLogsOnError")
        });
        let message = caravel_host::blocking(|| {
            logs::termination_message(&message_path, &log_path, falls_back_to_logs && !succeeded)
        });
        if let Some(attempt) = self
            .observed
            .attempts
            .get_mut(&name)
            .and_then(|attempts| attempts.iter_mut().find(|attempt| attempt.id == id))
        {
            attempt.message = message;
        }
        // Forget the image, so that the container's next start checks whether it is still present.
        self.observed.images.remove(&name);
        // Forget the reported restart back-off, so that the next one is reported with a new Event.
        self.reported_backoffs.remove(&name);
    }

    /// Records the UID and GIDs that each container's latest attempt runs as. They are read from
    /// the runtime only once for each attempt.
    async fn read_users(&mut self) {
        let latest = self
            .observed
            .attempts
            .values()
            .filter_map(|attempts| attempts.last());
        let mut users = std::collections::BTreeMap::new();
        for attempt in latest.filter(|attempt| attempt.state != ContainerState::Creating) {
            let user = match self.observed.users.remove(&attempt.id) {
                Some(known) => known,
                None => self
                    .executors
                    .containers
                    .runtime()
                    .user(&attempt.id)
                    .await
                    .map(container_user),
            };
            users.insert(attempt.id.clone(), user);
        }
        self.observed.users = users;
    }

    /// Records the pod's start-up latency when it first becomes Running.
    pub(super) fn measure_start(&mut self) {
        let phase = self
            .last_status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        if phase != Some("Running") {
            return;
        }
        let Some(began) = self.first_seen.take() else {
            return;
        };
        metrics::observe(&METRICS.pod_start, &[], began);
        if let Some(created) = &self.pod.metadata.creation_timestamp {
            let total = caravel_api::time::now_micro().duration_since(created.0);
            let histogram = METRICS.pod_start_total.with_label_values(NO_LABELS);
            histogram.observe(total.as_secs_f64().max(0.0));
        }
    }
}

fn container_user(user: caravel_runtime::User) -> ContainerUser {
    let groups = user.additional_gids.into_iter().map(i64::from);
    ContainerUser {
        linux: Some(LinuxContainerUser {
            uid: user.uid.into(),
            gid: user.gid.into(),
            supplemental_groups: Some(groups.collect()),
        }),
    }
}

/// Counts the attempt's exit in the metrics.
pub(super) fn count_if_exited(pod: &Pod, container: &str, attempt: &Attempt) {
    if let Some(exit) = attempt.exit() {
        let kind = metrics::container_type(pod, container);
        let labels = [kind, &exit.code.to_string(), attempt.reason(&exit)];
        metrics::count(&METRICS.terminated_containers, &labels);
    }
}
