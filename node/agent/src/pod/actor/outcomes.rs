//! Starts and stops a pod's containers, and records the result of each finished step.
//!
//! An `Actor` is the task that runs one pod, like the kubelet's pod worker. It plans the next steps
//! from the pod's observed state. A *step* is one action, such as pulling an image, and runs in a
//! task of its own. An *attempt* is one run of a container, with its own container ID.

use std::time::Duration;

use caravel_host::{Backoff, spawn_blocking};
use caravel_node_state::events::Kind;
use caravel_node_state::metrics::{self, METRICS};
use caravel_node_state::pods::is_static;
use caravel_runtime::{ContainerState, Exit};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Actor, StepResult, VOLUME_REFRESH_RETRY, is_not_found};
use crate::container::label::pod_format;
use crate::container::spec::SpecError;
use crate::pod::checkpoint::{Checkpoint, Stopping};
use crate::pod::observed::{Attempt, ImageState, ProbeType, Probes, Stage, StartFailure};
use crate::pod::plan;
use crate::pod::plan::{backoff, kill, order};
use crate::pod::status::PULL_ERROR_DURATION;
use crate::pod::steps::container_spec::{Start, TargetNotRunning};
use crate::pod::steps::image::ImageError;
use crate::pod::steps::sandbox::{CreatedSandbox, SandboxError};
use crate::pod::steps::start::{Running, StartError};
use crate::pod::steps::stop::{self, signal_number};
use crate::pod::steps::storage::LostMount;
use crate::pod::termination::{Cause, IMMEDIATE_GRACE_SECONDS, StopRequest, Termination};
use crate::pod::unwind::{self, StepError};

/// The back-off after a failure to set up the sandbox or the volumes.
const SETUP_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(16));
/// The longest back-off after a container's spec could not be built.
const MAX_SPEC_BACKOFF_SECONDS: i64 = 30;
/// Container IDs are random. Log collectors and security agents recognize them by their 64
/// hexadecimal digits.
const ID_BYTES: usize = 32;

impl Actor {
    /// Spawns the step that starts the container `name`. `consecutive_restarts` determines its next
    /// back-off.
    pub(super) fn start(&mut self, name: &str, restart_count: u32, consecutive_restarts: u32) {
        let Some(container) = self.container(name) else {
            return;
        };
        self.observed.starting.insert(name.to_owned());
        let id = hex::encode(caravel_host::random::value::<[u8; ID_BYTES]>());
        let start = Box::new(Start {
            pod: self.pod.clone(),
            container,
            id,
            restart_count,
            consecutive_restarts,
            ips: self.observed.ips(),
            volumes: self.volumes.clone(),
            // An ephemeral container joins the PID namespace of its target, which must be running.
            target: order::target(&self.pod, name).map(|target| self.running_target_id(target)),
        });
        self.spawn(move |executors, _| async move {
            let result = executors.containers.start(&start).await;
            StepResult::Started(start, result)
        });
    }

    /// Returns the container ID of the running attempt of the container `target`.
    fn running_target_id(&self, target: &str) -> Result<String, TargetNotRunning> {
        let attempts = self.observed.attempts.get(target);
        match attempts.and_then(|attempts| attempts.last()) {
            Some(last) if last.may_be_running() => Ok(last.id.clone()),
            _ => Err(TargetNotRunning(target.to_owned())),
        }
    }

    /// Spawns the step that stops a container. Its stop signal is sent only once the containers in
    /// `after` have exited.
    pub(super) fn stop(&mut self, stop: plan::Stop) {
        let plan::Stop {
            container,
            id,
            grace,
            message,
            restarts,
            mut fails_pod,
            after,
        } = stop;
        let name = container.as_str();
        let grace = grace.clamp(0, plan::MAX_GRACE_SECONDS);
        let deadline = Instant::now() + Duration::from_secs(grace.unsigned_abs());
        // The same moment as `deadline`, but as the wall-clock time that planning works with.
        let until = caravel_api::time::local()
            .saturating_add(SignedDuration::from_secs(grace))
            .unwrap_or(Timestamp::MAX);
        // The deadline is sent over a channel, so that the actor can shorten it during the stop.
        let (sender, receiver) = watch::channel(deadline);
        self.deadlines.insert(id.clone(), sender);
        self.observed.stopping.insert(id.clone(), until);
        // A container that is stopped for a resize restarts without a back-off.
        self.note_resize_restart(name, &id);
        // If an earlier stop of this attempt asked for a restart, that request still holds.
        let mut attempts = self.observed.attempts.get_mut(name).into_iter().flatten();
        let mut must_restart = false;
        if let Some(attempt) = attempts.find(|attempt| attempt.id == id) {
            must_restart = attempt.must_restart || restarts;
            attempt.must_restart = must_restart;
            fails_pod |= attempt.is_unfinished;
            attempt.is_unfinished = fails_pod;
        }
        // The stop is recorded on disk, so that a restarted daemon can resume it.
        let checkpoint = self.checkpoint(name, &id);
        let stopping = Stopping {
            since: caravel_api::time::now_micro(),
            grace,
            message: message.clone(),
            restarts: must_restart,
            fails_pod,
        };
        // The readiness probe keeps running, because endpoints report whether a terminating pod is
        // still serving.
        if let Some((_, tasks)) = self.probe_tasks.get(&id) {
            for (probe_type, task) in tasks {
                if *probe_type != ProbeType::Readiness {
                    task.abort();
                }
            }
        }
        self.node
            .events
            .container(&self.pod, name, Kind::Normal, "Killing", message);
        let signal = self.stop_signal(name);
        let stop_spec = stop::StopSpec {
            pod: self.pod.clone(),
            container: self.container(name),
            id: id.clone(),
            signal,
            ip: self.observed.ip,
            after,
        };
        let events = self.node.events.clone();
        self.spawn(move |executors, _| async move {
            spawn_blocking(move || checkpoint.begin_stop(&stopping)).await;
            let runtime = executors.containers.runtime().as_ref();
            let result =
                unwind::catch_panic(stop::stop(runtime, &events, stop_spec, receiver)).await;
            // A failed stop is planned again as soon as its result is recorded, so pause first.
            if result.is_err() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            StepResult::Stopped(id, result)
        });
    }

    /// Returns the files that record this attempt's unfinished hook or stop, so that the node
    /// daemon can resume it after a restart.
    pub(super) fn checkpoint(&self, name: &str, id: &str) -> Checkpoint {
        Checkpoint::new(&self.node.paths.directory(&self.pod), name, id)
    }

    /// Starts monitoring the pod's storage limits and volumes.
    pub(super) fn monitor_storage(&mut self) {
        let lost = self.lost_mounts.0.clone();
        self.spawn(move |executors, pod| async move {
            let exceeded = unwind::restart_on_panic(|| executors.storage.watch(&pod, &lost)).await;
            exceeded.map_or(StepResult::Finished, |why| {
                StepResult::OverLimit(why, IMMEDIATE_GRACE_SECONDS)
            })
        });
    }

    /// Schedules the kill and restart of the running container `holder`, whose mount of a network
    /// volume has gone stale.
    pub(super) fn restart_for_mount(&mut self, LostMount { holder, volume }: &LostMount) {
        let last = self.observed.last(&holder.name);
        let is_running = last.is_some_and(|last| last.id == holder.id && last.may_be_running());
        if !is_running {
            return;
        }
        let (Some(spec), Some(container)) = (&self.pod.spec, self.container(&holder.name)) else {
            return;
        };
        if let Some(request) = kill::for_volume(spec, &container, volume) {
            let pending_kill = self.observed.kill_requests.entry(holder.id.clone());
            pending_kill.or_insert(request);
        }
    }

    /// Returns the stop signal from the pod spec, or else the image's stop signal.
    fn stop_signal(&self, name: &str) -> i32 {
        let from_spec = self
            .container(name)
            .and_then(|container| container.lifecycle?.stop_signal);
        signal_number(
            from_spec
                .or_else(|| self.stop_signals.get(name).cloned())
                .as_deref()
                .unwrap_or_default(),
        )
    }

    /// Records a finished step's result.
    pub(super) fn record_result(&mut self, step_result: StepResult) {
        let now = caravel_api::time::now_micro();
        // This retry time is used only if the sandbox step or the volume step has failed.
        let wait = SETUP_BACKOFF.delay(self.setup_failures + 1);
        let retry_at = now.saturating_add(wait).unwrap_or(now);
        match step_result {
            StepResult::Sandbox(Ok(created)) => self.sandbox_created(created),
            StepResult::Sandbox(Err(error)) => self.sandbox_failed(error, retry_at),
            StepResult::Volumes(Ok(paths)) => {
                self.setup_failures = 0;
                self.volumes = paths.clone();
                self.spawn(move |executors, pod| async move {
                    let guard = || executors.storage.guard_disk(&pod, &paths);
                    // The pod gets no grace period, in which it would fill the disk.
                    (unwind::restart_on_panic(guard).await)
                        .map_or(StepResult::Finished, |why| StepResult::OverLimit(why, 0))
                });
                self.spawn(move |executors, pod| async move {
                    // Run the periodic work for the pod's CSI volumes.
                    unwind::restart_on_panic(|| executors.volumes.claims().maintain(&pod)).await;
                    StepResult::Finished
                });
                self.observed.volumes = Stage::Ready(());
            }
            StepResult::Volumes(Err(error)) => {
                let message = error.to_string();
                self.setup_failures += 1;
                self.node
                    .events
                    .pod(&self.pod, Kind::Warning, "FailedMount", message.clone());
                self.observed.volumes = Stage::Failed { message, retry_at };
            }
            // The spec's image changed during the pull, so the result is discarded.
            StepResult::Image(container, pulled_image, _)
                if self
                    .container(&container)
                    .is_some_and(|current| order::image(&current) != pulled_image) =>
            {
                self.observed.images.remove(&container);
            }
            StepResult::Image(container, _, Ok(())) => {
                self.image_failures.remove(&container);
                self.observed.images.insert(container, ImageState::Present);
            }
            StepResult::Image(container, _, Err(error)) => self.image_failed(container, error, now),
            StepResult::Started(start, result) => self.started(*start, result, now),
            StepResult::Hooked(name, id, result) => self.record_post_start(&name, &id, result),
            StepResult::Stopped(id, result) => {
                if let Err(error) = result {
                    tracing::warn!(container = id, %error, "container not stopped yet");
                }
                self.deadlines.remove(&id);
                // If the container is still running, the next plan stops it again.
                self.observed.stopping.remove(&id);
            }
            StepResult::CleanedUp => self.observed.cleaned = true,
            StepResult::Deleted => self.observed.is_object_deleted = true,
            StepResult::Wrote(status, result) => self.wrote_status(*status, result),
            StepResult::Refreshed(failures) => {
                self.refreshing = false;
                self.refresh_at =
                    (!failures.is_empty()).then(|| Instant::now() + VOLUME_REFRESH_RETRY);
                for message in failures {
                    self.node
                        .events
                        .pod(&self.pod, Kind::Warning, "FailedMount", message);
                }
            }
            StepResult::OverLimit(message, grace) => {
                let termination = Termination {
                    cause: Cause::StorageLimit,
                    message,
                    grace,
                };
                // Evict the pod.
                self.apply_stop_request(StopRequest::Terminate(termination), now);
            }
            StepResult::Resized(change, result) => self.resized(*change, result, now),
            StepResult::Finished => {}
        }
    }

    fn sandbox_created(&mut self, created: CreatedSandbox) {
        self.observed.sandbox = Stage::Ready(());
        (self.observed.ip, self.observed.second_ip) = (created.ip, created.second_ip);
        self.observed.resize.pod_cgroup = Some(created.resources);
        self.observed.resize.pod_level = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.resources.clone());
        self.netns = created.netns;
        self.executors.network.sync_rules();
    }

    /// Records why the sandbox was not created. The step is retried at `retry_at`.
    fn sandbox_failed(&mut self, error: StepError<SandboxError>, retry_at: Timestamp) {
        let message = error.to_string();
        self.setup_failures += 1;
        self.awaits_network = matches!(error, StepError::Failed(SandboxError::NetworkNotReady(_)));
        let (reason, prefix) = match error {
            StepError::Failed(SandboxError::NetworkNotReady(_)) => ("NetworkNotReady", ""),
            StepError::Failed(SandboxError::Dra(_)) => (
                "FailedPrepareDynamicResources",
                "Failed to prepare dynamic resources: ",
            ),
            _ => ("FailedCreatePodSandBox", "Failed to create pod sandbox: "),
        };
        self.node.events.pod(
            &self.pod,
            Kind::Warning,
            reason,
            format!("{prefix}{message}"),
        );
        self.observed.sandbox = Stage::Failed { message, retry_at };
    }

    fn image_failed(&mut self, container: String, error: ImageError, now: Timestamp) {
        let failures = self.image_failures.entry(container.clone()).or_default();
        *failures += 1;
        let retry_at = now
            .saturating_add(SignedDuration::from_secs(backoff::after_failures(
                *failures,
            )))
            .unwrap_or(now);
        self.observed.images.insert(
            container,
            ImageState::Failed {
                image: error.image,
                reason: error.reason,
                message: error.message,
                failures: *failures,
                retry_at,
            },
        );
    }

    /// Emits the back-off Events of failed pulls, once for each failure. They are due after
    /// `PULL_ERROR_DURATION`, when the status changes from ErrImagePull to ImagePullBackOff.
    /// Returns the time at which the next Events are due.
    pub(super) fn report_pull_back_offs(&mut self, now: Timestamp) -> Option<Timestamp> {
        let mut next: Option<Timestamp> = None;
        for (container, state) in &self.observed.images {
            let ImageState::Failed {
                image,
                retry_at,
                failures,
                reason: "ErrImagePull",
                ..
            } = state
            else {
                continue;
            };
            // The time of the failure is not stored, so subtract the back-off from the retry time.
            let delay = SignedDuration::from_secs(backoff::after_failures(*failures));
            let failed_at = retry_at.saturating_sub(delay);
            let Ok(due_at) = failed_at.and_then(|at| at.saturating_add(PULL_ERROR_DURATION)) else {
                continue;
            };
            if due_at > now {
                next = Some(next.map_or(due_at, |earliest: Timestamp| earliest.min(due_at)));
                continue;
            }
            let is_unreported = self
                .reported_backoffs
                .insert(format!("pull {container} {failures}"));
            if is_unreported {
                self.node.events.container(
                    &self.pod,
                    container,
                    Kind::Normal,
                    "BackOff",
                    format!("Back-off pulling image \"{image}\""),
                );
                self.node.events.container(
                    &self.pod,
                    container,
                    Kind::Warning,
                    "Failed",
                    "Error: ImagePullBackOff",
                );
            }
        }
        next
    }

    fn wrote_status(
        &mut self,
        status: PodStatus,
        result: Result<Box<Pod>, StepError<kube::Error>>,
    ) {
        self.is_writing_status = false;
        match result {
            Ok(response) => {
                self.observed.written_phase.clone_from(&status.phase);
                self.reported.finish_write(status, *response);
            }
            // The pod was deleted or replaced, as the watch will report too. A static pod keeps
            // running even if its mirror pod is gone.
            Err(error) if is_not_found(&error) => {
                if !is_static(self.uid()) {
                    self.observed.is_object_deleted = true;
                }
            }
            Err(error) => {
                tracing::warn!(pod = %pod_format(&self.pod), %error, "status not written")
            }
        }
    }

    /// Records the result of a container's start. After a success, it runs the postStart hook or,
    /// without one, the probes.
    fn started(&mut self, start: Start, result: Result<Running, StartError>, now: Timestamp) {
        let name = start.container.name.clone();
        self.observed.starting.remove(&name);
        self.observed.images.remove(&name);
        let mut attempt = Attempt {
            id: start.id.clone(),
            restart_count: start.restart_count,
            consecutive_restarts: start.consecutive_restarts,
            image: start.container.image.clone().unwrap_or_default(),
            image_id: String::new(),
            requested_image: start.container.image.clone().unwrap_or_default(),
            state: ContainerState::Creating,
            message: None,
            exit_seen_at: now,
            start_failed: false,
            is_from_old_sandbox: false,
            must_restart: false,
            is_unfinished: false,
            superseded: false,
        };
        let kind = metrics::container_type(&self.pod, &name);
        metrics::count(&METRICS.started_containers, &[kind]);
        match result {
            Ok(running) => {
                self.observed.start_failures.remove(&name);
                self.reported_backoffs.remove(&name);
                let resources = start.container.resources.clone().unwrap_or_default();
                (self.observed.resize.containers).insert(start.id.clone(), resources);
                attempt.image = running.image;
                attempt.image_id = running.image_id;
                self.stop_signals.insert(name.clone(), running.stop_signal);
                attempt.state = ContainerState::Running(running.started);
                let has_hook = order::post_start(&start.container).is_some();
                // A postStart hook or a probe that the container does not define counts as passed.
                let probes = Probes {
                    post_start_done: !has_hook,
                    started: start.container.startup_probe.is_none(),
                    ready: start.container.readiness_probe.is_none(),
                };
                self.observed.probes.insert(start.id.clone(), probes);
                self.observed
                    .attempts
                    .entry(name.clone())
                    .or_default()
                    .push(attempt);
                if has_hook {
                    self.post_start(name, start.id);
                } else {
                    self.begin_probes(&name, &start.id);
                }
            }
            // No container was created, so no attempt is recorded.
            Err(StartError::Spec(error)) => {
                metrics::count(&METRICS.started_containers_errors, &[kind, error.reason]);
                self.spec_failed(name, error, now);
            }
            // The container could not run. This counts as an attempt that exited with code 128, so
            // the restart policy applies.
            Err(StartError::Run {
                message,
                image,
                image_id,
            }) => {
                attempt.image = image;
                attempt.image_id = image_id;
                self.observed.start_failures.remove(&name);
                attempt.state = ContainerState::Exited(Exit {
                    code: 128,
                    signal: None,
                    oom: false,
                    started_at: now,
                    finished_at: now,
                });
                attempt.message = Some(message);
                attempt.start_failed = true;
                metrics::count(
                    &METRICS.started_containers_errors,
                    &[kind, "RunContainerError"],
                );
                super::inspect::count_if_exited(&self.pod, &name, &attempt);
                self.observed
                    .attempts
                    .entry(name)
                    .or_default()
                    .push(attempt);
            }
        }
    }

    /// Records that the spec of the container `name` could not be built, and when to try again.
    fn spec_failed(&mut self, name: String, error: SpecError, now: Timestamp) {
        self.node.events.container(
            &self.pod,
            &name,
            Kind::Warning,
            "Failed",
            format!("Error: {}", error.message),
        );
        let failures = self
            .observed
            .start_failures
            .get(&name)
            .map_or(0, |failure| failure.failures)
            + 1;
        let retry_at = now
            .saturating_add(SignedDuration::from_secs(
                backoff::after_failures(failures).min(MAX_SPEC_BACKOFF_SECONDS),
            ))
            .unwrap_or(now);
        self.observed.start_failures.insert(
            name,
            StartFailure {
                reason: error.reason,
                message: error.message,
                failures,
                retry_at,
            },
        );
    }

    /// Rewrites the volumes if a ConfigMap, a Secret or the pod's downward API values have changed,
    /// or if a token is due for renewal.
    pub(super) fn refresh_volumes(&mut self) {
        let is_blocked =
            self.observed.cleanup_started || self.observed.is_object_deleted || self.refreshing;
        if is_blocked || !self.observed.volumes.is_ready() {
            return;
        }
        // After a failed refresh, wait for the retry timer. `need_renewal` would still be true, and
        // the refresh would repeat without a pause.
        let is_timer_due = match self.refresh_at {
            Some(at) => at <= Instant::now(),
            None => self.executors.volumes.need_renewal(self.uid()),
        };
        let has_downward_api = self
            .pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
            .any(|volume| volume.downward_api.is_some() || volume.projected.is_some());
        let downward_api_changed =
            std::mem::take(&mut self.is_downward_api_stale) && has_downward_api;
        let due =
            is_timer_due || downward_api_changed || self.executors.volumes.are_stale(self.uid());
        if !due {
            return;
        }
        self.refreshing = true;
        let ips = self.observed.ips();
        self.spawn(move |executors, pod| async move {
            let failures = unwind::none_on_panic(executors.volumes.refresh(&pod, &ips)).await;
            StepResult::Refreshed(failures.unwrap_or_else(|| vec![unwind::PANICKED.to_owned()]))
        });
    }
}
