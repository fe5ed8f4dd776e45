//! The observed state of a pod: its containers, images, volumes and probes, and the steps that are
//! in progress. The task that runs the pod maintains this state.
//!
//! These are plain values. Together with the Pod, they are the only input of the modules `plan`,
//! which decides the next steps, and `status`, which computes the pod's status.
//!
//! An *attempt* is one run of a container, with its own container ID.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use caravel_pod::messages;
use caravel_runtime::{ContainerState, Exit, Resources};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerUser, Probe, ResourceRequirements, ResourceStatus,
};

use crate::admission::{Pending, Refusal};
use crate::pod::termination::Termination;

/// The termination reason of a container that exited with 0 when the node stopped its work.
pub(crate) const UNFINISHED: &str = "Interrupted";

#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    /// Why node admission rejected the pod.
    pub refused: Option<Refusal>,
    /// Why the node terminates the pod: an eviction, a storage limit or a shutdown.
    pub termination: Option<Termination>,
    /// If set, no container may run for now, and running ones have at most this many seconds to stop.
    pub suspended: Option<i64>,
    /// Whether the node's Lease currently allows the pod to run. This matters only for a *fenced*
    /// pod, which has opted in to run only while the node keeps renewing its Lease.
    pub permit: caravel_fencing::Permit,
    /// Whether the pod was stopped because the Lease was not renewed in time, and has not resumed
    /// since. The value no longer changes once the pod is terminating.
    pub is_stopped_by_fencing: bool,
    /// Why the Lease keeps the pod's containers from starting, for the pod's status.
    pub lease_problem: Option<String>,
    /// All containers are being killed for a `RestartAllContainers` rule.
    pub is_restarting_all: bool,
    /// A DRA driver may still have devices prepared for the pod.
    pub has_prepared_claims: bool,
    pub sandbox: Stage<()>,
    /// The pod's IP address, which is the node's if the pod uses the host network.
    pub ip: Option<IpAddr>,
    pub host_ip: Option<IpAddr>,
    /// The pod's and the node's address in the other IP family.
    pub second_ip: Option<IpAddr>,
    pub second_host_ip: Option<IpAddr>,
    pub volumes: Stage<()>,
    /// The attempts by container name, oldest first. At most two are kept for each container.
    pub attempts: BTreeMap<String, Vec<Attempt>>,
    pub images: BTreeMap<String, ImageState>,
    pub resize: Resize,
    /// The user that each container runs as, by container ID. `None` if the runtime does not know.
    pub users: BTreeMap<String, Option<ContainerUser>>,
    /// The health of the devices that plugins gave to each container, by container name.
    pub devices: BTreeMap<String, Vec<ResourceStatus>>,
    /// Why a container could not be created, by container name. The entry is removed once the
    /// container has been created.
    pub start_failures: BTreeMap<String, StartFailure>,
    /// The probe results, by container ID.
    pub probes: BTreeMap<String, Probes>,
    /// The containers that are being stopped, by ID, each with the deadline for SIGKILL.
    pub stopping: BTreeMap<String, Timestamp>,
    /// The running containers that must be killed, for example after a failed probe, by ID.
    pub kill_requests: BTreeMap<String, KillRequest>,
    /// The IDs of the containers whose postStart hook this daemon has started.
    pub hooks_begun: BTreeSet<String>,
    /// The names of the containers that are being started.
    pub starting: BTreeSet<String>,
    /// The `startTime` that this node has computed. The Pod object lacks it while the node cannot
    /// write to the API server.
    pub start_time: Option<Timestamp>,
    /// The phase that this node wrote last. The watch may still deliver older copies of the pod.
    pub written_phase: Option<String>,
    /// When the pod began to terminate. All its containers share one grace period from then.
    pub terminating_since: Option<Timestamp>,
    /// Whether the step that unprepares the pod's ResourceClaims has started.
    pub unprepare_started: bool,
    /// Whether the step that releases the pod's containers, network and volumes has started.
    pub cleanup_started: bool,
    /// Whether the pod's containers, network and volumes have been released.
    pub cleaned: bool,
    /// Whether the step that deletes the Pod object has started.
    pub delete_started: bool,
    /// Whether the current status has been written to the API server. The pod is not deleted before
    /// that.
    pub is_status_written: bool,
    /// The Pod object does not exist in the API: it was deleted, or the pod is known only from
    /// containers that were found in the runtime.
    pub is_object_deleted: bool,
}

impl Observed {
    pub fn ips(&self) -> Vec<IpAddr> {
        self.ip.into_iter().chain(self.second_ip).collect()
    }

    /// Whether any container may be running.
    pub fn may_be_running(&self) -> bool {
        !self.starting.is_empty()
            || self
                .attempts
                .values()
                .flatten()
                .any(Attempt::may_be_running)
    }

    /// Whether no container has started in the pod's current sandbox.
    pub fn is_sandbox_unused(&self) -> bool {
        self.starting.is_empty()
            && self
                .attempts
                .values()
                .flatten()
                .all(|attempt| attempt.is_from_old_sandbox)
    }

    /// Whether this attempt's postStart hook has not succeeded yet.
    pub fn awaits_hook(&self, id: &str) -> bool {
        self.probes
            .get(id)
            .is_some_and(|probes| !probes.post_start_done)
    }

    pub fn last(&self, container: &str) -> Option<&Attempt> {
        self.attempts.get(container)?.last()
    }
}

/// The progress of an in-place resize: which resources the cgroups currently enforce.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resize {
    /// Why the node has not admitted the requested resize, if it has not.
    pub pending: Option<Pending>,
    /// The resources that the pod's cgroup enforces, once it has one.
    pub pod_cgroup: Option<Resources>,
    /// The pod-level `spec.resources` that the pod's cgroup reflects.
    pub pod_level: Option<ResourceRequirements>,
    /// The resources that each container's cgroup enforces, by container ID.
    pub containers: BTreeMap<String, ResourceRequirements>,
    /// Whether the cgroups' actual values are unknown, so that all must be written again. This is
    /// the case after a failed resize, and after a restart of the daemon, which may have written
    /// the cgroups without updating the status.
    pub are_cgroups_unknown: bool,
    /// The state of the resize step. It is never `Ready`, and returns to `Absent` after a success.
    pub stage: Stage<()>,
    /// Why the last resize failed. It is cleared when one succeeds.
    pub error: Option<String>,
}

/// The progress of a setup step, such as creating the sandbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage<T> {
    #[default]
    Absent,
    InProgress,
    Ready(T),
    /// The step failed, and is retried at `retry_at`.
    Failed {
        message: String,
        retry_at: Timestamp,
    },
}

impl<T> Stage<T> {
    pub fn is_ready(&self) -> bool {
        matches!(self, Self::Ready(_))
    }
}

/// One run of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Attempt {
    pub id: String,
    pub restart_count: u32,
    /// This count determines the back-off.
    pub consecutive_restarts: u32,
    pub image: String,
    pub image_id: String,
    /// The image exactly as the pod spec named it. `image` is the normalized name.
    pub requested_image: String,
    pub state: ContainerState,
    /// The termination message, once the attempt has exited.
    pub message: Option<String>,
    /// When the attempt was first seen not running. This serves as the exit time of a *lost*
    /// container, which is one whose exit the runtime has not recorded.
    pub exit_seen_at: Timestamp,
    /// The container was created but failed to start. `message` has the cause.
    pub start_failed: bool,
    /// The attempt ran in a sandbox that no longer exists: before a reboot, or with an IP address that the node has lost.
    pub is_from_old_sandbox: bool,
    /// The node stops this attempt in order to restart the container, so a new attempt follows
    /// regardless of the exit code.
    pub must_restart: bool,
    /// The node has stopped this attempt for good before its work was done, so the pod fails
    /// regardless of the exit code.
    pub is_unfinished: bool,
    /// The attempt began before a `RestartAllContainers` restart, so a new attempt follows
    /// regardless of the exit code.
    pub superseded: bool,
}

impl Attempt {
    /// Marks the attempt as belonging to an earlier sandbox. The next attempt starts without a back-off.
    pub fn mark_from_old_sandbox(&mut self) {
        self.is_from_old_sandbox = true;
        self.consecutive_restarts = 0;
    }

    /// Whether the state is `Running` or `Creating`.
    pub fn may_be_running(&self) -> bool {
        self.state.is_running()
    }

    /// The value of `state.terminated.reason`.
    pub fn reason(&self, exit: &Exit) -> &'static str {
        if self.start_failed {
            "StartError"
        } else if matches!(self.state, ContainerState::Interrupted(_)) {
            "Unknown"
        } else if exit.oom {
            "OOMKilled"
        } else if exit.code == 0 && self.is_unfinished {
            UNFINISHED
        } else if exit.code == 0 {
            "Completed"
        } else {
            "Error"
        }
    }

    /// The attempt's exit, or `None` if it has not exited. A lost container counts as killed.
    pub fn exit(&self) -> Option<Exit> {
        const SIGKILL: i32 = 9;
        match &self.state {
            ContainerState::Exited(exit) | ContainerState::Interrupted(exit) => Some(exit.clone()),
            ContainerState::Lost => Some(Exit {
                code: 128 + SIGKILL,
                signal: Some(SIGKILL),
                oom: false,
                started_at: self.exit_seen_at,
                finished_at: self.exit_seen_at,
            }),
            ContainerState::Creating | ContainerState::Running(_) => None,
        }
    }
}

/// Why a container must be killed, and its grace period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KillRequest {
    pub message: String,
    pub grace: Option<i64>,
    /// Whether the container restarts in any case. If false, the exit code and the restart policy decide.
    pub restarts: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ImageState {
    #[default]
    Unknown,
    Pulling,
    Present,
    /// The pull has failed `failures` times, and is retried at `retry_at`. `reason` is ErrImagePull,
    /// InvalidImageName or ErrImageNeverPull.
    Failed {
        /// The container's image, or that of a volume which it mounts.
        image: String,
        reason: &'static str,
        message: String,
        failures: u32,
        retry_at: Timestamp,
    },
}

/// A container that could not be created or started. The next try is at `retry_at`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StartFailure {
    pub reason: &'static str,
    pub message: String,
    pub failures: u32,
    pub retry_at: Timestamp,
}

/// The probe results of one container. A probe that the container does not define counts as passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probes {
    /// The postStart hook has succeeded, or there is none.
    pub post_start_done: bool,
    pub started: bool,
    pub ready: bool,
}

/// The type of a container's probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeType {
    Startup,
    Readiness,
    Liveness,
}

impl ProbeType {
    pub fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
        }
    }

    pub fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }

    /// The start of an Event about this probe.
    pub fn event_prefix(self) -> &'static str {
        match self {
            Self::Startup => messages::STARTUP_PROBE,
            Self::Readiness => messages::READINESS_PROBE,
            Self::Liveness => messages::LIVENESS_PROBE,
        }
    }
}

#[cfg(test)]
mod tests {
    /// `caravel_runtime` formats this message and `caravel_pod` parses it. The two share no code
    /// for the format, so this test keeps them in agreement.
    #[test]
    fn the_cause_of_a_failed_start_can_be_read_from_its_message() {
        let error = caravel_runtime::RuntimeError::Start {
            id: "1f".to_owned(),
            message: "exec: not found".to_owned(),
        };
        assert_eq!(
            super::messages::start_error_cause(&error.to_string()),
            "exec: not found"
        );
    }
}
