//! Computes the pod conditions that the node owns, without any I/O. Upstream:
//! pkg/kubelet/status/generate.go.

use caravel_api::time;
use caravel_pod::resize;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};

use crate::admission::Pending;
use crate::pod::status::phase::Phase;
use crate::pod::termination::DISRUPTION_REASON;

/// The inputs from which the conditions are computed.
pub(crate) struct ConditionInputs {
    /// The phase that the pod is heading for.
    pub outcome: Phase,
    /// Whether the sandbox and the volumes are ready.
    pub is_ready_to_start: bool,
    pub incomplete_init_containers: Vec<String>,
    /// The names of the main containers and sidecars that are not ready.
    pub unready: Vec<String>,
    /// The message of `DisruptionTarget`, if the node stops the pod for a reason that is not the
    /// pod's fault.
    pub disruption: Option<String>,
    /// Whether all containers are being restarted. It is `None` unless the pod has a
    /// `RestartAllContainers` rule.
    pub restarting: Option<bool>,
    /// The reason and the message, if the node has not admitted a requested resize.
    pub resize_pending: Option<Pending>,
    pub is_resizing: bool,
    /// The message of the last attempt to resize, if it failed.
    pub resize_error: Option<String>,
}

/// The condition types that the node always writes.
pub(crate) const PERMANENT_TYPES: [&str; 5] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "PodScheduled",
];

/// The resize conditions. The node owns these too, but they are present only while they are true.
pub(crate) const RESIZE_TYPES: [&str; 2] = [resize::PENDING, resize::IN_PROGRESS];

/// The status, reason and message of one condition.
struct Verdict {
    status: bool,
    reason: Option<&'static str>,
    message: Option<String>,
}

const TRUE: Verdict = Verdict {
    status: true,
    reason: None,
    message: None,
};

/// A false condition with its reason.
fn false_because(reason: &'static str, message: String) -> Verdict {
    Verdict {
        status: false,
        reason: Some(reason),
        message: (!message.is_empty()).then_some(message),
    }
}

pub(crate) fn conditions(
    pod: &Pod,
    inputs: &ConditionInputs,
    previous: Option<&PodStatus>,
    now: Timestamp,
) -> Vec<PodCondition> {
    let containers_ready = match inputs.outcome {
        Phase::Succeeded => false_because("PodCompleted", String::new()),
        Phase::Failed => false_because("PodFailed", String::new()),
        _ if inputs.unready.is_empty() => TRUE,
        _ => false_because(
            "ContainersNotReady",
            format!(
                "containers with unready status: [{}]",
                inputs.unready.join(" ")
            ),
        ),
    };
    let ready_to_start = Verdict {
        status: inputs.is_ready_to_start,
        reason: None,
        message: None,
    };
    let initialized = match inputs.outcome {
        Phase::Succeeded => Verdict {
            reason: Some("PodCompleted"),
            ..TRUE
        },
        _ if inputs.incomplete_init_containers.is_empty() => TRUE,
        _ => false_because(
            "ContainersNotInitialized",
            format!(
                "containers with incomplete status: [{}]",
                inputs.incomplete_init_containers.join(" ")
            ),
        ),
    };
    let pod_ready = ready(pod, &containers_ready);
    let scheduled = TRUE;
    // There is one verdict for each condition type in `PERMANENT_TYPES`, in the same order.
    let verdicts = [
        ready_to_start,
        initialized,
        pod_ready,
        containers_ready,
        scheduled,
    ];
    // Controllers set `DisruptionTarget` too, so the node writes that condition only while it is
    // itself disrupting the pod.
    let disruption = inputs.disruption.clone().map(|message| Verdict {
        status: true,
        reason: Some(DISRUPTION_REASON),
        message: Some(message),
    });
    let pending = inputs.resize_pending.clone().map(|pending| Verdict {
        status: true,
        reason: Some(pending.reason),
        message: Some(pending.message),
    });
    let resizing = inputs.is_resizing.then(|| Verdict {
        status: true,
        reason: inputs.resize_error.is_some().then_some("Error"),
        message: inputs.resize_error.clone(),
    });
    let restarting = inputs.restarting.map(|status| Verdict {
        status,
        reason: status.then_some("RestartAllContainersStarted"),
        message: status.then(|| "container exited with restart policy rule".into()),
    });
    let mut all = Vec::new();
    for (kind, verdict) in PERMANENT_TYPES.into_iter().zip(verdicts) {
        all.push(condition(pod, kind, verdict, previous, now));
    }
    for (kind, verdict) in [
        (resize::PENDING, pending),
        (resize::IN_PROGRESS, resizing),
        ("AllContainersRestarting", restarting),
        ("DisruptionTarget", disruption),
    ] {
        if let Some(verdict) = verdict {
            all.push(condition(pod, kind, verdict, previous, now));
        }
    }
    all
}

/// The Ready condition, which is true if the containers are ready and the condition of every readiness gate is true.
fn ready(pod: &Pod, containers: &Verdict) -> Verdict {
    if !containers.status {
        return Verdict {
            status: false,
            reason: containers.reason,
            message: containers.message.clone(),
        };
    }
    let conditions = pod
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_ref());
    let mut unmet_gates = Vec::new();
    for gate in pod
        .spec
        .iter()
        .flat_map(|spec| spec.readiness_gates.iter().flatten())
    {
        match conditions
            .into_iter()
            .flatten()
            .find(|condition| condition.type_ == gate.condition_type)
        {
            None => unmet_gates.push(format!(
                "corresponding condition of pod readiness gate \"{}\" does not exist.",
                gate.condition_type
            )),
            Some(found) if found.status != "True" => unmet_gates.push(format!(
                "the status of pod readiness gate \"{}\" is not \"True\", but {}",
                gate.condition_type, found.status
            )),
            Some(_) => {}
        }
    }
    if unmet_gates.is_empty() {
        TRUE
    } else {
        false_because("ReadinessGatesNotReady", unmet_gates.join(", "))
    }
}

/// Builds one condition, and keeps its transition time if its status has not changed.
fn condition(
    pod: &Pod,
    kind: &str,
    verdict: Verdict,
    previous: Option<&PodStatus>,
    now: Timestamp,
) -> PodCondition {
    let status = if verdict.status { "True" } else { "False" };
    let with_same_status = |from: Option<&PodStatus>| {
        from.and_then(|pod_status| pod_status.conditions.as_ref())
            .and_then(|all| {
                all.iter()
                    .find(|old| old.type_ == kind && old.status == status)
            })
            .cloned()
    };
    let before = with_same_status(previous).or_else(|| with_same_status(pod.status.as_ref()));
    PodCondition {
        type_: kind.into(),
        status: status.into(),
        reason: verdict.reason.map(Into::into),
        message: verdict.message,
        last_transition_time: Some(
            before
                .and_then(|old| old.last_transition_time)
                .unwrap_or_else(|| time::time(now)),
        ),
        observed_generation: pod.metadata.generation,
        ..PodCondition::default()
    }
}
