//! Decides the next steps for a pod, such as pulling an image or starting a container. The inputs
//! are the Pod, its observed state and the time. This module does no I/O. It follows
//! computePodActions and syncPod of pkg/kubelet.
//!
//! An *attempt* is one run of a container. A step that is in progress is visible in `observed` and is
//! not planned again, so `plan` can be called at any time. A new pod goes through these plans:
//!
//! ```text
//! nothing exists yet                     CreateSandbox, SetUpVolumes, GetImage
//! sandbox, volumes and image are ready   Start
//! the container runs                     (no steps)
//! the pod is being deleted               Stop, then CleanUp, then DeleteObject
//! ```

pub mod backoff;
pub mod kill;
pub mod order;
pub mod restart_all;

use caravel_fencing::Permit;
use caravel_runtime::ContainerState;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

use super::observed::{Attempt, ImageState, Observed, Stage};
use super::resize;
use super::status::phase::{self, restarts};
use crate::container::label::pod_format;
use crate::pod::termination::Cause;
use order::{Role, image};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    CreateSandbox,
    SetUpVolumes,
    /// Write the allocated resources to the cgroups.
    Resize,
    /// Look up the container's image, and pull it if `policy` requires that.
    GetImage {
        container: String,
        image: String,
        policy: PullPolicy,
    },
    Start {
        container: String,
        restart_count: u32,
        /// This count determines the next back-off.
        consecutive_restarts: u32,
    },
    /// Run a postStart hook that a restart of the daemon interrupted.
    PostStart {
        container: String,
        id: String,
    },
    Stop(Stop),
    /// Remove an attempt that is older than the last two.
    Remove {
        container: String,
        id: String,
    },
    /// Emit the `BackOff` Event, once for each back-off.
    BackingOff {
        container: String,
        message: String,
    },
    /// Have the DRA drivers unprepare the pod's claims.
    Unprepare,
    /// Release everything that the pod holds: containers, IP address, sandbox and volumes.
    CleanUp,
    /// Delete the Pod object from the API, once the pod is cleaned up.
    DeleteObject,
    /// Plan again at this time, unless something happens sooner.
    SyncAt(Timestamp),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stop {
    pub container: String,
    pub id: String,
    pub grace: i64,
    /// The message of the `Killing` Event.
    pub message: String,
    /// Whether the container restarts regardless of its exit code.
    pub restarts: bool,
    /// Whether the pod fails regardless of the container's exit code.
    pub fails_pod: bool,
    /// The IDs of the containers that must exit before this container gets its stop signal. Its
    /// preStop hook runs without waiting for them.
    pub after: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PullPolicy {
    Always,
    IfNotPresent,
    Never,
}

/// Returns the steps to start now.
pub(crate) fn plan(pod: &Pod, observed: &Observed, now: Timestamp) -> Vec<Step> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    if is_terminating(pod, observed, now) {
        return plan_termination(pod, spec, observed, now);
    }
    // A *suspended* pod is stopped for now, as for a reboot, and runs again later.
    // `is_restarting_all` means that a `RestartAllContainers` rule is killing the containers.
    if observed.suspended.is_some() || observed.is_restarting_all {
        return stop_all(pod, spec, observed, now);
    }
    // A pod can opt in to *fencing*, which lets it run only while the node renews its Lease. Such a
    // pod starts no containers until a renewal is confirmed.
    if !observed.permit.allows_starts() {
        return Vec::new();
    }

    let mut steps = Vec::new();
    add_if_due(&observed.sandbox, now, Step::CreateSandbox, &mut steps);
    add_if_due(&observed.volumes, now, Step::SetUpVolumes, &mut steps);
    if resize::is_due(spec, observed) {
        add_if_due(&observed.resize.stage, now, Step::Resize, &mut steps);
    }
    // Plan again when `activeDeadlineSeconds` expires.
    if let Some(deadline) = phase::deadline(pod, observed) {
        steps.push(Step::SyncAt(deadline));
    }

    plan_in_start_order(pod, spec, observed, now, &mut steps);
    for container in order::ephemeral(spec) {
        // An ephemeral container that ran before a reboot is not run again.
        let ran_before = restart_count_from_status(pod, &container.name) > 0;
        if !ran_before {
            plan_container(
                pod,
                spec,
                &container,
                Role::Ephemeral,
                observed,
                now,
                &mut steps,
            );
        }
    }
    steps
}

/// Adds the steps of the init containers, sidecars and regular containers. Each waits for the init
/// containers before it, and for the postStart hooks of the containers before it.
fn plan_in_start_order(
    pod: &Pod,
    spec: &PodSpec,
    observed: &Observed,
    now: Timestamp,
    steps: &mut Vec<Step>,
) {
    let incomplete_init = order::incomplete(pod, observed);
    let mut waits_for_init = false;
    let mut waits_for_hook = false;
    for (container, role) in order::containers(spec) {
        let is_incomplete_init = incomplete_init.contains(&container.name);
        // A completed init container is not run again, even if the runtime no longer has it.
        let is_completed_init = role == Role::Init && !is_incomplete_init;
        if !waits_for_init && !is_completed_init {
            let first_own_step = steps.len();
            plan_container(pod, spec, container, role, observed, now, steps);
            if waits_for_hook {
                // An earlier container's postStart hook delays this start, but not the image pull.
                withdraw_start(&container.name, steps);
            } else {
                waits_for_hook = is_hook_due(container, observed, &steps[first_own_step..]);
            }
        }
        if is_incomplete_init {
            waits_for_init = true;
        }
        remove_old_attempts(&container.name, observed, steps);
    }
}

/// Removes the last step if it starts the container `name`.
fn withdraw_start(name: &str, steps: &mut Vec<Step>) {
    if let Some(Step::Start { container, .. }) = steps.last()
        && container == name
    {
        steps.pop();
    }
}

/// Adds a `Remove` for each attempt that is older than the last two, unless it still runs.
fn remove_old_attempts(name: &str, observed: &Observed, steps: &mut Vec<Step>) {
    let Some(attempts) = observed.attempts.get(name) else {
        return;
    };
    for old in attempts.iter().rev().skip(2) {
        if !old.may_be_running() {
            steps.push(Step::Remove {
                container: name.to_owned(),
                id: old.id.clone(),
            });
        }
    }
}

fn is_deleted(pod: &Pod, observed: &Observed) -> bool {
    observed.is_object_deleted || pod.metadata.deletion_timestamp.is_some()
}

/// Whether the pod is terminating: it is deleted, the node is terminating it, or its outcome is final.
pub(crate) fn is_terminating(pod: &Pod, observed: &Observed, now: Timestamp) -> bool {
    is_deleted(pod, observed)
        || observed.termination.is_some()
        || phase::outcome(pod, observed, now).is_final()
}

/// Whether the container's postStart hook is running or about to run, which delays the containers after it.
///
/// As upstream, a container that is backing off or cannot be created does not delay the others.
/// `planned` has the steps that were just planned for this container.
fn is_hook_due(container: &Container, observed: &Observed, planned: &[Step]) -> bool {
    let name = &container.name;
    if order::post_start(container).is_none() {
        return false;
    }
    if let Some(last) = observed.last(name).filter(|last| last.may_be_running()) {
        return observed.awaits_hook(&last.id);
    }
    let is_starting = |step: &Step| matches!(step, Step::GetImage { .. } | Step::Start { .. });
    observed.starting.contains(name)
        || observed.images.get(name) == Some(&ImageState::Pulling)
        || planned.iter().any(is_starting)
}

/// Adds the steps for one container whose preceding init containers are complete. A container that
/// does not run must pass these checks, in order, before it gets `Step::Start`:
///
/// 1. If it has exited, it must be due for a restart, and its back-off must be over.
/// 2. If it could not be created, the retry time must have come.
/// 3. Its image must be present, and the sandbox and the volumes must be ready.
fn plan_container(
    pod: &Pod,
    spec: &PodSpec,
    container: &Container,
    role: Role,
    observed: &Observed,
    now: Timestamp,
    steps: &mut Vec<Step>,
) {
    let name = &container.name;
    let attempts = observed.attempts.get(name).map_or(&[][..], Vec::as_slice);
    let last = attempts.last();
    if let Some(running) = last.filter(|last| last.may_be_running()) {
        steps.extend(step_for_running(
            pod, spec, container, role, running, observed,
        ));
        return;
    }
    if observed.starting.contains(name) {
        return;
    }
    let (restart_count, consecutive_restarts) = match last {
        None => (restart_count_from_status(pod, name), 0),
        Some(last) => {
            // Even a successful init container runs again after `RestartAllContainers`. It also
            // runs again in a new sandbox, unless the restart policy is Never.
            let initializes_again =
                role == Role::Init && !order::counts_for_initialization(spec, last);
            if !initializes_again && !restarts(spec, container, role, last) {
                return;
            }
            match backoff::after(container, last) {
                Some(next) if next.waits(now) => {
                    let message = format!(
                        "Back-off restarting failed container {name} in pod {}",
                        pod_format(pod)
                    );
                    steps.push(Step::BackingOff {
                        container: name.clone(),
                        message,
                    });
                    steps.push(Step::SyncAt(next.at));
                    return;
                }
                Some(next) => (last.restart_count + 1, next.consecutive_restarts),
                // The last attempt has not exited.
                None => return,
            }
        }
    };
    if let Some(failure) = observed.start_failures.get(name)
        && failure.retry_at > now
    {
        steps.push(Step::SyncAt(failure.retry_at));
        return;
    }
    match observed.images.get(name).unwrap_or(&ImageState::Unknown) {
        ImageState::Unknown => steps.push(get_image(container)),
        ImageState::Pulling => {}
        ImageState::Failed { retry_at, .. } if *retry_at > now => {
            steps.push(Step::SyncAt(*retry_at))
        }
        ImageState::Failed { .. } => steps.push(get_image(container)),
        ImageState::Present => {
            // A container's limits may not exceed the pod's, so the pod's cgroup is resized first.
            let is_resizing =
                resize::blocks_starts(spec, observed) || steps.contains(&Step::Resize);
            if observed.sandbox.is_ready() && observed.volumes.is_ready() && !is_resizing {
                steps.push(Step::Start {
                    container: name.clone(),
                    restart_count,
                    consecutive_restarts,
                });
            }
        }
    }
}

/// Returns the step that a running container needs, if any: it may have to be stopped, or to have
/// an interrupted postStart hook run again.
fn step_for_running(
    pod: &Pod,
    spec: &PodSpec,
    container: &Container,
    role: Role,
    attempt: &Attempt,
    observed: &Observed,
) -> Option<Step> {
    if observed.stopping.contains_key(&attempt.id) {
        return None;
    }
    if let Some(request) = kill::request(spec, container, role, attempt, observed) {
        let restarts = request.restarts || kill::interrupts_work(spec, &container.name);
        return Some(Step::Stop(Stop {
            container: container.name.clone(),
            id: attempt.id.clone(),
            grace: request.grace.unwrap_or_else(|| grace(pod)),
            message: request.message,
            restarts,
            fails_pod: !restarts && kill::fails_pod(pod, &container.name),
            after: Vec::new(),
        }));
    }
    // If the hook has not succeeded, and this run of the daemon has not started it, then a restart
    // of the daemon has interrupted it.
    let is_hook_interrupted = matches!(attempt.state, ContainerState::Running(_))
        && observed.awaits_hook(&attempt.id)
        && !observed.hooks_begun.contains(&attempt.id);
    is_hook_interrupted.then(|| Step::PostStart {
        container: container.name.clone(),
        id: attempt.id.clone(),
    })
}

/// The longest grace period, in seconds, that an eviction or a shutdown leaves to the pod's
/// containers. `observed.suspended` holds the grace period of a suspension.
pub(crate) fn grace_limit(observed: &Observed) -> i64 {
    let of_termination = observed
        .termination
        .as_ref()
        .map(|termination| termination.grace);
    let limits = of_termination.into_iter().chain(observed.suspended);
    limits.min().unwrap_or(i64::MAX)
}

/// The seconds that are left of the grace period which all containers of a stopping pod share.
fn remaining_grace(pod: &Pod, observed: &Observed, now: Timestamp) -> i64 {
    // `RestartAllContainers` kills the containers without a grace period, and so does the eviction
    // of a pod that is filling the disk.
    let is_filling_disk = (observed.termination.as_ref()).is_some_and(|termination| {
        termination.cause == Cause::StorageLimit && termination.grace == 0
    });
    if observed.is_restarting_all || is_filling_disk {
        return 0;
    }
    let elapsed = observed
        .terminating_since
        .map_or(0, |since| now.duration_since(since).as_secs().max(0));
    let total = grace(pod).min(grace_limit(observed));
    // As upstream, a container that had to wait for others still gets at least two seconds.
    let min_grace = grace(pod).min(2);
    (total - elapsed).max(min_grace)
}

/// Stops every container within one grace period. All preStop hooks run concurrently, and sidecars
/// get their signal last.
fn stop_all(pod: &Pod, spec: &PodSpec, observed: &Observed, now: Timestamp) -> Vec<Step> {
    let remaining = remaining_grace(pod, observed, now);
    let will_resume = observed.suspended.is_some() && !is_terminating(pod, observed, now);
    let is_phase_decided = phase::outcome(pod, observed, now).is_final();
    let mut steps = Vec::new();
    for (container, attempt) in observed
        .attempts
        .iter()
        .flat_map(|(name, list)| list.iter().map(move |attempt| (name, attempt)))
    {
        // `RestartAllContainers` spares the attempts that began after it was triggered.
        let is_spared = observed.is_restarting_all && !attempt.superseded;
        if !attempt.may_be_running() || is_spared || observed.stopping.contains_key(&attempt.id) {
            continue;
        }
        let after = order::dependents(spec, observed, container);
        // A sidecar stops after its dependents, the containers that started later. A stop without a
        // grace period would not wait for them, so it is planned only once they have exited.
        if remaining == 0 && !after.is_empty() {
            continue;
        }
        // A container that was already marked to be killed, as after a failed probe, may have a
        // shorter grace period.
        let kill_grace = observed
            .kill_requests
            .get(&attempt.id)
            .and_then(|request| request.grace);
        // Work that a suspension interrupts must run again, even if the container exits with 0.
        let restarts = will_resume && kill::interrupts_work(spec, container);
        let runs_again = restarts || attempt.superseded;
        steps.push(Step::Stop(Stop {
            container: container.clone(),
            id: attempt.id.clone(),
            grace: kill_grace.map_or(remaining, |kill_grace| kill_grace.min(remaining)),
            message: format!("Stopping container {container}"),
            restarts,
            fails_pod: !runs_again && !is_phase_decided && kill::fails_pod(pod, container),
            after,
        }));
    }
    steps
}

/// The steps of a terminating pod. Each is planned only once the previous one has finished:
///
/// 1. `Stop`, for the running containers.
/// 2. `Unprepare`, if DRA drivers have prepared devices. The final phase is reported after that.
/// 3. `CleanUp`, once the final status is written.
/// 4. `DeleteObject`, if the pod's deletion was requested.
fn plan_termination(pod: &Pod, spec: &PodSpec, observed: &Observed, now: Timestamp) -> Vec<Step> {
    let mut steps = stop_all(pod, spec, observed, now);
    let stages = [&observed.sandbox, &observed.volumes, &observed.resize.stage];
    // Clean up only when nothing runs and no step is in progress.
    //
    // `Permit::Expired` means that the node failed to renew its Lease, and fencing is still killing
    // the pod. Unmounting now could flush pending writes to a volume that another node is using.
    if observed.may_be_running()
        || stages.contains(&&Stage::InProgress)
        || observed.permit == Permit::Expired
    {
        return steps;
    }

    if !observed.cleaned {
        // The cleanup removes the containers, so it normally waits until their final statuses are
        // written to the API. An evicted pod cannot wait, because the API server may run on this
        // machine's full disk, and need the space that the cleanup frees.
        let evicted = (observed.termination.as_ref())
            .is_some_and(|termination| termination.cause != Cause::Shutdown);
        // A pod without an API object has no status to wait for.
        let awaits_final_status = !observed.is_object_deleted && !evicted;
        // Only a pod that waits needs `Unprepare`. Otherwise `CleanUp` unprepares the DRA claims.
        if observed.has_prepared_claims && awaits_final_status {
            if !observed.unprepare_started {
                steps.push(Step::Unprepare);
            }
        } else if !observed.cleanup_started && (observed.is_status_written || !awaits_final_status)
        {
            steps.push(Step::CleanUp);
        }
        return steps;
    }
    if is_deleted(pod, observed)
        && !observed.is_object_deleted
        && !observed.delete_started
        && observed.is_status_written
    {
        steps.push(Step::DeleteObject);
    }
    steps
}

/// Adds `step` if it has not been tried yet, or if it failed and its back-off has expired.
fn add_if_due(stage: &Stage<()>, now: Timestamp, step: Step, steps: &mut Vec<Step>) {
    match stage {
        Stage::Absent => steps.push(step),
        Stage::Failed { retry_at, .. } if *retry_at > now => steps.push(Step::SyncAt(*retry_at)),
        Stage::Failed { .. } => steps.push(step),
        Stage::InProgress | Stage::Ready(()) => {}
    }
}

fn get_image(container: &Container) -> Step {
    Step::GetImage {
        container: container.name.clone(),
        image: image(container).to_owned(),
        policy: PullPolicy::of(container.image_pull_policy.as_deref()),
    }
}

impl PullPolicy {
    pub fn of(written: Option<&str>) -> Self {
        match written {
            Some("Always") => Self::Always,
            Some("Never") => Self::Never,
            _ => Self::IfNotPresent,
        }
    }
}

/// The cap on grace periods, in seconds. The API accepts any 64-bit number, which would overflow
/// when a deadline is computed.
pub(crate) const MAX_GRACE_SECONDS: i64 = i32::MAX as i64;

/// Seconds between SIGTERM and SIGKILL.
pub(crate) fn grace(pod: &Pod) -> i64 {
    let of_spec = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.termination_grace_period_seconds);
    pod.metadata
        .deletion_grace_period_seconds
        .or(of_spec)
        .unwrap_or(30)
        .clamp(0, MAX_GRACE_SECONDS)
}

/// The restart count for a container of which the runtime has no attempt. After a reboot, the count
/// continues from the pod's status: a container that has an ID there has run before, so its next
/// start is one more restart.
fn restart_count_from_status(pod: &Pod, container: &str) -> u32 {
    let status = pod.status.as_ref();
    let all = status.into_iter().flat_map(|status| {
        status
            .container_statuses
            .iter()
            .flatten()
            .chain(status.init_container_statuses.iter().flatten())
            .chain(status.ephemeral_container_statuses.iter().flatten())
    });
    let known = all.into_iter().find(|status| {
        status.name == container
            && status
                .container_id
                .as_deref()
                .is_some_and(|id| !id.is_empty())
    });
    known.map_or(0, |status| {
        u32::try_from(status.restart_count).unwrap_or(0) + 1
    })
}
