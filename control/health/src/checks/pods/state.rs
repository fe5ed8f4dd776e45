//! Decides whether one pod is healthy, is still starting or stopping, or has a fault. The structs
//! declare only the fields of a Pod that the health checks read.
//!
//! A `Scan` is one run of the health checks, and `scan.age` returns the seconds since a given time.
//! A fault is reported only after a grace period, which allows for races between objects, for a
//! controller to act, or for slow startup work such as an image pull.

use crate::checks::conditions::TERMINATION_SECONDS;
use crate::events;
use crate::object::{Condition, Conditions, Object, StringMap};
use crate::report::Severity::{self, Problem, Warning};
use crate::scan::{CONTROLLER_GRACE_SECONDS, RACE_GRACE_SECONDS, STARTUP_GRACE_SECONDS, Scan};
use caravel_pod::resize;
use caravel_store::Entry;
use jiff::Timestamp;
use serde::Deserialize;

/// The reason that is reported for a pod that has no node.
pub(super) const UNSCHEDULED: &str = "Pending";
/// The number of restarts after which a running container with short runs counts as crash-looping.
pub(super) const CRASH_LOOP_RESTARTS: usize = 3;
/// A kubelet resets its back-off after a run of this many seconds.
pub(super) const STABLE_RUN_SECONDS: i64 = 600;

pub(super) type Pod = Object<Spec, Status>;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub node_name: String,
    pub scheduler_name: String,
    restart_policy: String,
    init_containers: Vec<Container>,
    containers: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Container {
    pub name: String,
    pub resources: Resources,
    startup_probe: Probe,
    readiness_probe: Probe,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Resources {
    pub limits: StringMap,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Probe {
    initial_delay_seconds: i32,
    period_seconds: i32,
    timeout_seconds: i32,
    failure_threshold: i32,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Status {
    pub phase: String,
    reason: Option<String>,
    pub message: String,
    nominated_node_name: String,
    pub conditions: Conditions,
    pub init_container_statuses: Vec<ContainerStatus>,
    container_statuses: Vec<ContainerStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerStatus {
    pub name: String,
    pub image: String,
    pub ready: bool,
    pub restart_count: usize,
    pub state: ContainerState,
    last_state: ContainerState,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerState {
    pub waiting: Details,
    pub running: Option<Details>,
    terminated: Option<Details>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Details {
    pub reason: String,
    pub message: String,
    pub exit_code: i32,
    started_at: Option<Timestamp>,
    finished_at: Option<Timestamp>,
}

impl Spec {
    pub fn all_containers(&self) -> impl Iterator<Item = &Container> {
        self.init_containers.iter().chain(&self.containers)
    }

    /// The longest interval between two runs of any of the pod's readiness probes, in seconds.
    pub fn readiness_interval(&self) -> i64 {
        let intervals = self.all_containers().map(|container| {
            let probe = &container.readiness_probe;
            probe.period_seconds.max(probe.timeout_seconds)
        });
        intervals.max().unwrap_or(0).into()
    }

    /// The seconds that the pod's probes allow for startup.
    fn startup_seconds(&self) -> i64 {
        let allowed = self.all_containers().map(|container| {
            let startup = &container.startup_probe;
            let delay = startup
                .initial_delay_seconds
                .max(container.readiness_probe.initial_delay_seconds);
            delay.saturating_add(
                startup
                    .period_seconds
                    .saturating_mul(startup.failure_threshold),
            )
        });
        allowed.max().unwrap_or(0).into()
    }
}

impl Status {
    pub fn all_containers(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.init_container_statuses
            .iter()
            .chain(&self.container_statuses)
    }

    /// The condition of a resize that has not been applied yet.
    pub fn unapplied_resize(&self) -> Option<&Condition> {
        [resize::PENDING, resize::IN_PROGRESS]
            .into_iter()
            .find_map(|name| self.conditions.if_true(name))
    }
}

impl ContainerStatus {
    pub fn last_exit(&self) -> Option<&Details> {
        self.state
            .terminated
            .as_ref()
            .or(self.last_state.terminated.as_ref())
    }

    pub fn has_completed(&self) -> bool {
        self.state
            .terminated
            .as_ref()
            .is_some_and(|exit| exit.exit_code == 0)
    }

    /// Whether the container is waiting because of an error. Kubelets and container runtimes have
    /// no fixed list of waiting reasons, so this searches the reason for a substring.
    pub fn cannot_start(&self) -> bool {
        self.state.waiting.reason.contains("Err") || self.waits_for_image()
    }

    /// Whether the container is waiting because of a problem with its image.
    pub fn waits_for_image(&self) -> bool {
        self.state.waiting.reason.contains("Image")
    }

    /// The seconds of the container's last run, if that was shorter than [`STABLE_RUN_SECONDS`]. An
    /// exit with an unknown reason, as after a node's reboot, does not count as a crash.
    fn short_run(&self) -> Option<i64> {
        let exit = self
            .last_exit()
            .filter(|exit| !exit.reason.contains("Unknown"))?;
        // A container that could not be started has the Unix epoch as its start time.
        let seconds = match (exit.started_at, exit.finished_at) {
            (Some(start), Some(end)) if start.as_second() > 0 => {
                end.as_second() - start.as_second()
            }
            _ => 0,
        };
        (seconds < STABLE_RUN_SECONDS).then_some(seconds)
    }

    /// The reason to report if the container cannot start or is crash-looping. `may_complete` says
    /// whether an exit with code 0 is normal for the container.
    fn failure(&self, scan: &Scan<'_>, may_complete: bool) -> Option<&str> {
        if self.cannot_start() {
            return Some(&self.state.waiting.reason);
        }
        let last_run = self.short_run()?;
        let last_exit = self.last_exit()?;
        let is_looping = match &self.state.running {
            // A container that has restarted often still counts as looping until it has run twice
            // as long as its last run, plus the grace period.
            Some(run) => {
                self.restart_count >= CRASH_LOOP_RESTARTS
                    && scan.age(run.started_at) < 2 * last_run + RACE_GRACE_SECONDS
            }
            // A stopped container is looping if it has restarted before, unless it just completed.
            None => self.restart_count > 0 && !(may_complete && last_exit.exit_code == 0),
        };
        let is_out_of_memory = last_exit.reason == "OOMKilled";
        is_looping.then_some(if is_out_of_memory {
            "OOMKilled"
        } else {
            "CrashLoopBackOff"
        })
    }
}

pub(super) enum State<'a> {
    Healthy,
    Starting,
    Stopping,
    /// The pod has failed, and its controller either replaces it or reports the failure.
    FailedWithController,
    Unhealthy(Severity, &'a str),
}

/// Whether the pod is healthy, and stays so until the object changes. Scans need not check such a
/// pod. The state of other pods can change with time alone, when a grace period ends.
pub(super) fn is_healthy_at_any_time(Pod { status, .. }: &Pod) -> bool {
    let may_loop = status.all_containers().any(|container| {
        container.restart_count >= CRASH_LOOP_RESTARTS && container.short_run().is_some()
    });
    let is_ready = status.phase == "Running" && status.conditions.if_true("Ready").is_some();
    status.phase == "Succeeded" || (is_ready && !may_loop && status.unapplied_resize().is_none())
}

/// Returns the state from the first of these cases that applies:
///
/// 1. The pod is being deleted, or has failed.
/// 2. It has no node.
/// 3. One of its containers cannot start, or is crash-looping.
/// 4. It is ready, or is finishing normally.
/// 5. It is not ready. That counts as `Starting` until a grace period is over.
pub(super) fn of<'p>(scan: &Scan<'_>, entry: &Entry, pod: &'p Pod) -> State<'p> {
    let Pod { spec, status, .. } = pod;
    if entry.meta.is_terminating() && scan.age(entry.meta.deletion) > TERMINATION_SECONDS {
        return State::Unhealthy(Warning, "Terminating");
    }
    if scan.is_being_deleted(entry) {
        return State::Stopping;
    }
    if status.phase == "Failed" {
        return match entry.meta.controller() {
            Some(_) => State::FailedWithController,
            None => State::Unhealthy(Problem, status.reason.as_deref().unwrap_or("Failed")),
        };
    }
    let unchanged_seconds = scan.age(status.conditions.changed().max(entry.meta.created));
    if spec.node_name.is_empty() {
        return of_unscheduled(status, unchanged_seconds);
    }
    let may_complete = matches!(spec.restart_policy.as_str(), "Never" | "OnFailure");
    let containers = || status.container_statuses.iter();
    let init_may_complete = true;
    let init_failure = status
        .init_container_statuses
        .iter()
        .find_map(|container| container.failure(scan, init_may_complete));
    if let Some(reason) = init_failure
        .or_else(|| containers().find_map(|container| container.failure(scan, may_complete)))
    {
        return State::Unhealthy(Problem, reason);
    }
    // A pod that runs to completion stops being ready once its first container has completed.
    let is_finishing = may_complete
        && containers().any(ContainerStatus::has_completed)
        && containers().all(|container| container.ready || container.has_completed());
    if is_finishing || status.conditions.if_true("Ready").is_some() {
        return match status.unapplied_resize() {
            Some(resize) if scan.age(resize.last_transition_time) > CONTROLLER_GRACE_SECONDS => {
                State::Unhealthy(Warning, &resize.r#type)
            }
            _ => State::Healthy,
        };
    }
    of_unready(scan, entry, pod, unchanged_seconds)
}

/// The state of a pod without a node, whose conditions last changed `unchanged_seconds` ago.
fn of_unscheduled(status: &Status, unchanged_seconds: i64) -> State<'static> {
    // A scheduling gate holds the pod back on purpose.
    let is_gated = status
        .conditions
        .iter()
        .any(|condition| condition.reason == "SchedulingGated");
    // A pod with a nominated node gets longer, because it waits for preempted pods to terminate.
    let grace_seconds = if status.nominated_node_name.is_empty() {
        RACE_GRACE_SECONDS
    } else {
        STARTUP_GRACE_SECONDS
    };
    if is_gated || unchanged_seconds <= grace_seconds {
        State::Starting
    } else {
        State::Unhealthy(Problem, UNSCHEDULED)
    }
}

/// The state of a pod that has a node and no failing container, but is not ready.
fn of_unready(scan: &Scan<'_>, entry: &Entry, pod: &Pod, unchanged_seconds: i64) -> State<'static> {
    let Pod { spec, status, .. } = pod;
    let is_running = status
        .all_containers()
        .any(|container| container.state.running.is_some());
    // A Warning event counts only if it came well after the pod's conditions last changed, because
    // an earlier one may be from a harmless race.
    let has_warning = || {
        events::of(scan, entry).first().is_some_and(|event| {
            scan.age(event.last_seen()) < unchanged_seconds - RACE_GRACE_SECONDS
        })
    };
    // The pod may just be pulling a large image, so only a warning gets it reported early.
    let is_creation_overdue = || {
        unchanged_seconds > STARTUP_GRACE_SECONDS
            || (unchanged_seconds > CONTROLLER_GRACE_SECONDS / 2 && has_warning())
    };
    // A running pod gets at least the time that its own probes allow for startup.
    let seconds_to_become_ready =
        STARTUP_GRACE_SECONDS.max(spec.startup_seconds() + RACE_GRACE_SECONDS);
    if is_running && unchanged_seconds > seconds_to_become_ready {
        State::Unhealthy(Warning, "NotReady")
    } else if !is_running && is_creation_overdue() {
        State::Unhealthy(Warning, "ContainerCreating")
    } else {
        State::Starting
    }
}
