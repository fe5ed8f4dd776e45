//! What an actor has seen of its pod: containers, images, volumes, probes, and what is under way.
//!
//! Plain values; the only input of `plan` and `status` beside the Pod.

use std::collections::BTreeMap;
use std::net::IpAddr;

use caravel_runtime::{ContainerState, Exit, Resources};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerUser, Probe, ResourceRequirements, ResourceStatus,
};

use crate::admission::{Pending, Refusal};
use crate::pod::termination::Termination;

#[derive(Clone, Debug, Default)]
pub(crate) struct Observed {
    /// This node does not take the pod.
    pub refused: Option<Refusal>,
    /// This node evicts the pod, or shuts down.
    pub termination: Option<Termination>,
    /// No container may run for now; those that do have at most so many seconds to stop.
    pub suspended: Option<i64>,
    pub permit: caravel_fencing::Permit,
    /// The lease expired before the pod began to end, and it has not resumed since.
    pub is_fenced: bool,
    /// Why the permit allows no start, if that is for an error.
    pub lease_problem: Option<String>,
    /// All containers are being killed, to be started again.
    pub restarting: bool,
    /// A DRA driver may still have devices prepared for the pod.
    pub holds_claims: bool,
    pub sandbox: Stage<()>,
    /// The pod's address: its own, or the machine's on the host network.
    pub ip: Option<IpAddr>,
    pub host_ip: Option<IpAddr>,
    /// The same two in the other IP family.
    pub second_ip: Option<IpAddr>,
    pub second_host_ip: Option<IpAddr>,
    pub volumes: Stage<()>,
    /// By container name, oldest attempt first. At most two are kept.
    pub attempts: BTreeMap<String, Vec<Attempt>>,
    pub images: BTreeMap<String, ImageState>,
    pub resize: Resize,
    /// By container ID. `None` if the runtime does not know.
    pub users: BTreeMap<String, Option<ContainerUser>>,
    /// The health of the devices that plugins gave to each container, by its name.
    pub devices: BTreeMap<String, Vec<ResourceStatus>>,
    /// Why a container could not be made, until it can.
    pub failures: BTreeMap<String, StartFailure>,
    /// By container id.
    pub probes: BTreeMap<String, Probes>,
    /// Containers being stopped, by id: when at the latest they get SIGKILL.
    pub stopping: BTreeMap<String, Timestamp>,
    /// Running containers that must not go on, by id.
    pub condemned: BTreeMap<String, KillRequest>,
    /// Containers whose postStart hook this daemon has begun, by id.
    pub hooks_begun: std::collections::BTreeSet<String>,
    /// Container names whose start is under way.
    pub starting: std::collections::BTreeSet<String>,
    /// The start time in this node's status. The watched pod lacks it while the node is cut off.
    pub start_time: Option<Timestamp>,
    /// The phase that this node wrote last. The watch may still deliver copies from before.
    pub written_phase: Option<String>,
    /// When the pod began to end: its containers share one grace period.
    pub ending: Option<Timestamp>,
    /// Steps of the pod's end that are under way or done.
    pub unpreparing: bool,
    pub cleaning: bool,
    pub cleaned: bool,
    pub deleting: bool,
    /// A status write that must come before the pod may be deleted.
    pub written: bool,
    /// The object is gone from the API server (or never was: an orphan).
    pub gone: bool,
}

impl Observed {
    pub fn ips(&self) -> Vec<IpAddr> {
        self.ip.into_iter().chain(self.second_ip).collect()
    }

    /// Whether any container may be running.
    pub fn runs(&self) -> bool {
        !self.starting.is_empty() || self.attempts.values().flatten().any(Attempt::running)
    }

    /// Whether no container has started in the pod's present sandbox.
    pub fn is_sandbox_unused(&self) -> bool {
        self.starting.is_empty() && self.attempts.values().flatten().all(|it| it.stale)
    }

    /// Whether this attempt's postStart hook has not succeeded yet.
    pub fn awaits_hook(&self, id: &str) -> bool {
        self.probes.get(id).is_some_and(|probes| !probes.hooked)
    }

    pub fn last(&self, container: &str) -> Option<&Attempt> {
        self.attempts.get(container)?.last()
    }
}

/// How far the cgroups have followed the pod's resources.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resize {
    pub pending: Option<Pending>,
    /// What the pod's cgroup enforces, once it has one.
    pub pod: Option<Resources>,
    /// `spec.resources` as of that cgroup.
    pub pod_level: Option<ResourceRequirements>,
    /// What each container's cgroup enforces, by container ID.
    pub containers: BTreeMap<String, ResourceRequirements>,
    /// The previous daemon may have written cgroups and not the status, so all are written again.
    pub is_uncertain: bool,
    /// Never `Ready`.
    pub stage: Stage<()>,
    /// Why the last attempt failed, until one succeeds.
    pub error: Option<String>,
}

/// Something that must be made once.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage<T> {
    #[default]
    Absent,
    Making,
    Ready(T),
    /// Tried again at this time.
    Failed {
        message: String,
        again: Timestamp,
    },
}

impl<T> Stage<T> {
    pub fn is_ready(&self) -> bool {
        matches!(self, Self::Ready(_))
    }
}

/// One start of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Attempt {
    pub id: String,
    pub restart: u32,
    /// Restarts in a row that led to this one.
    pub streak: u32,
    pub image: String,
    pub image_id: String,
    pub asked: String,
    pub state: ContainerState,
    /// From its termination message file, once it has ended.
    pub message: Option<String>,
    /// When it was first seen as lost, which has no exit time of its own.
    pub seen: Timestamp,
    /// It was created and could not run; its message says why.
    pub start_failed: bool,
    /// It ran in a sandbox that no longer exists: before a reboot, or with an address that the node has lost.
    pub stale: bool,
    /// The node stops it in order to restart it, so it is followed by another whatever its exit code.
    pub must_restart: bool,
    /// It began before all containers were restarted, so it is followed by another whatever its exit code.
    pub superseded: bool,
}

/// Why a container must be killed, and its grace period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KillRequest {
    pub message: String,
    pub grace: Option<i64>,
    /// If not, the exit code and the restart policy decide.
    pub restarts: bool,
}

impl Attempt {
    /// The next attempt then starts without a back-off.
    pub fn mark_stale(&mut self) {
        (self.stale, self.streak) = (true, 0);
    }

    pub fn running(&self) -> bool {
        self.state.is_running()
    }

    /// `state.terminated.reason`
    pub fn reason(&self, exit: &Exit) -> &'static str {
        match exit.code {
            _ if self.start_failed => "StartError",
            _ if matches!(self.state, ContainerState::Interrupted(_)) => "Unknown",
            _ if exit.oom => "OOMKilled",
            0 => "Completed",
            _ => "Error",
        }
    }

    /// How it ended. A lost container counts as killed.
    pub fn exit(&self) -> Option<Exit> {
        match &self.state {
            ContainerState::Exited(exit) | ContainerState::Interrupted(exit) => Some(exit.clone()),
            ContainerState::Lost => Some(Exit {
                code: 137,
                signal: Some(9),
                oom: false,
                started_at: self.seen,
                finished_at: self.seen,
            }),
            ContainerState::Creating | ContainerState::Running(_) => None,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ImageState {
    #[default]
    Unknown,
    Pulling,
    Present,
    /// `reason` is ErrImagePull, InvalidImageName or ErrImageNeverPull.
    Failed {
        /// The container's image, or that of a volume which it mounts.
        image: String,
        reason: &'static str,
        message: String,
        failures: u32,
        again: Timestamp,
    },
}

/// A container that could not be created or started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StartFailure {
    pub reason: &'static str,
    pub message: String,
    pub failures: u32,
    pub again: Timestamp,
}

/// What the probes of one container say. Without a probe the answer is the favourable one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Probes {
    /// The postStart hook has ended well, or there is none.
    pub hooked: bool,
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
}
