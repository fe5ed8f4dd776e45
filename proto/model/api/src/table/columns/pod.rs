//! Columns of Pods, including the computed READY, STATUS and RESTARTS.
//!
//! Follows `printPod` in `pkg/printers/internalversion/printers.go`.

use jiff::Timestamp;
use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, list_at, name, number_at, or_none, text_at, value_at,
};
use crate::values::time;

pub(crate) const PRINTERS: Printers = &[("", "Pod", &POD)];

const POD: Printer = Printer {
    columns: &[
        NAME,
        Column::text("Ready", "The aggregate readiness state of this pod for accepting traffic."),
        Column::text("Status", "The aggregate status of the containers in this pod."),
        Column::text("Restarts", "The number of times the containers in this pod have been restarted and when the last container in this pod has restarted."),
        AGE,
        Column::text("IP", "podIP address allocated to the pod. Routable at least within the cluster. Empty if not yet allocated.").wide(),
        Column::text("Node", "NodeName indicates in which node this pod is scheduled.").wide(),
        Column::text("Nominated Node", "nominatedNodeName is set only when this pod preempts other pods on the node, but it cannot be scheduled right away.").wide(),
        Column::text("Readiness Gates", "If specified, all readiness gates will be evaluated for pod readiness.").wide(),
    ],
    cells,
};

fn cells(pod: &Value, now: Timestamp) -> Vec<Value> {
    let summary = summarize(pod);
    let restarts = match summary.last_restart.filter(|_| summary.restarts != 0) {
        Some(at) => format!("{} ({} ago)", summary.restarts, time::since(at, now)),
        None => summary.restarts.to_string(),
    };
    let first_ip = list_at(pod, "status.podIPs")
        .first()
        .map_or_else(|| text_at(pod, "status.podIP"), |ip| text_at(ip, "ip"));
    let gates = list_at(pod, "spec.readinessGates");
    let gates_true = gates
        .iter()
        .filter(|gate| condition(pod, text_at(gate, "conditionType")) == Some("True"))
        .count();
    vec![
        name(pod),
        format!("{}/{}", summary.ready, summary.total).into(),
        summary.reason.into(),
        restarts.into(),
        age(pod, now),
        or_none(first_ip),
        or_none(text_at(pod, "spec.nodeName")),
        or_none(text_at(pod, "status.nominatedNodeName")),
        if gates.is_empty() {
            "<none>".into()
        } else {
            format!("{gates_true}/{}", gates.len()).into()
        },
    ]
}

struct Summary {
    ready: usize,
    /// The number of regular containers and sidecars.
    total: usize,
    /// The text of the STATUS column.
    reason: String,
    restarts: i64,
    last_restart: Option<Timestamp>,
    /// The part of `restarts` that is due to sidecars.
    sidecar_restarts: i64,
    last_sidecar_restart: Option<Timestamp>,
}

fn condition<'a>(pod: &'a Value, kind: &str) -> Option<&'a str> {
    list_at(pod, "status.conditions")
        .iter()
        .find(|condition| text_at(condition, "type") == kind)
        .map(|condition| text_at(condition, "status"))
}

fn is_sidecar(pod: &Value, name: &str) -> bool {
    list_at(pod, "spec.initContainers").iter().any(|container| {
        text_at(container, "name") == name && text_at(container, "restartPolicy") == "Always"
    })
}

fn last_finished(status: &Value) -> Option<Timestamp> {
    text_at(status, "lastState.terminated.finishedAt")
        .parse()
        .ok()
}

/// Describes a terminated container by its reason, or else as `Signal:9` or `ExitCode:1`.
fn terminated(state: &Value) -> String {
    match (text_at(state, "reason"), number_at(state, "signal")) {
        ("", 0) => format!("ExitCode:{}", number_at(state, "exitCode")),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

/// Computes READY, STATUS and RESTARTS in four steps. Each step may overwrite the earlier STATUS:
///
/// 1. The pod itself gives its reason or phase, such as `Evicted` or `Pending`.
/// 2. The first init container that blocks the start gives a status such as `Init:1/2`.
/// 3. If the pod is initialized, its first waiting or terminated regular container gives a status
///    such as `CrashLoopBackOff`.
/// 4. A deletion gives `Terminating`, unless the pod has finished or its node is lost.
fn summarize(pod: &Value) -> Summary {
    let phase = text_at(pod, "status.phase");
    let pod_reason = text_at(pod, "status.reason");
    let gated = list_at(pod, "status.conditions").iter().any(|condition| {
        text_at(condition, "type") == "PodScheduled"
            && text_at(condition, "reason") == "SchedulingGated"
    });
    let sidecars = list_at(pod, "spec.initContainers")
        .iter()
        .filter(|container| text_at(container, "restartPolicy") == "Always")
        .count();
    let mut summary = Summary {
        ready: 0,
        total: list_at(pod, "spec.containers").len() + sidecars,
        reason: match (gated, pod_reason) {
            (true, _) => "SchedulingGated",
            (false, "") => phase,
            (false, reason) => reason,
        }
        .to_owned(),
        restarts: 0,
        last_restart: None,
        sidecar_restarts: 0,
        last_sidecar_restart: None,
    };
    let is_initializing = add_init_containers(pod, &mut summary);
    // Add the regular containers once the pod is initialized. A sidecar that restarts later makes
    // `is_initializing` true again, so the pod's condition is checked too.
    if !is_initializing || condition(pod, "Initialized") == Some("True") {
        // From now on, the restarts of the other init containers are no longer shown.
        summary.restarts = summary.sidecar_restarts;
        summary.last_restart = summary.last_sidecar_restart;
        add_regular_containers(pod, &mut summary);
    }
    if !value_at(pod, "metadata.deletionTimestamp").is_null() {
        if pod_reason == "NodeLost" {
            summary.reason = "Unknown".to_owned();
        } else if !matches!(phase, "Succeeded" | "Failed") {
            summary.reason = "Terminating".to_owned();
        }
    }
    summary
}

/// Adds the init containers up to the first that blocks the start, and returns whether one does.
fn add_init_containers(pod: &Value, summary: &mut Summary) -> bool {
    for (index, status) in list_at(pod, "status.initContainerStatuses")
        .iter()
        .enumerate()
    {
        let sidecar = is_sidecar(pod, text_at(status, "name"));
        summary.restarts += number_at(status, "restartCount");
        summary.last_restart = summary.last_restart.max(last_finished(status));
        if sidecar {
            summary.sidecar_restarts += number_at(status, "restartCount");
            summary.last_sidecar_restart = summary.last_sidecar_restart.max(last_finished(status));
        }
        let (termination, waiting) = (
            value_at(status, "state.terminated"),
            text_at(status, "state.waiting.reason"),
        );
        if !termination.is_null() && number_at(termination, "exitCode") == 0 {
            continue;
        }
        if sidecar && status["started"] == true {
            summary.ready += usize::from(status["ready"] == true);
            continue;
        }
        summary.reason = if !termination.is_null() {
            format!("Init:{}", terminated(termination))
        } else if !waiting.is_empty() && waiting != "PodInitializing" {
            format!("Init:{waiting}")
        } else {
            format!("Init:{index}/{}", list_at(pod, "spec.initContainers").len())
        };
        return true;
    }
    false
}

fn add_regular_containers(pod: &Value, summary: &mut Summary) {
    let mut running = false;
    // The order is reversed, so that the first container's reason is written last.
    for status in list_at(pod, "status.containerStatuses").iter().rev() {
        summary.restarts += number_at(status, "restartCount");
        summary.last_restart = summary.last_restart.max(last_finished(status));
        let (termination, waiting) = (
            value_at(status, "state.terminated"),
            text_at(status, "state.waiting.reason"),
        );
        if !waiting.is_empty() {
            summary.reason = waiting.to_owned();
        } else if !termination.is_null() {
            summary.reason = terminated(termination);
        } else if status["ready"] == true && !value_at(status, "state.running").is_null() {
            running = true;
            summary.ready += 1;
        }
    }
    // One completed container does not make the pod `Completed` while another still runs.
    if summary.reason == "Completed" && running {
        summary.reason = if condition(pod, "Ready") == Some("True") {
            "Running"
        } else {
            "NotReady"
        }
        .to_owned();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The READY, STATUS and RESTARTS cells of a pod with this status.
    fn shown(status: Value, deleted: bool) -> String {
        let mut pod = json!({"metadata": {"name": "p", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}, {"name": "j"}]}, "status": status});
        if deleted {
            pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:09Z".into();
        }
        let cells = cells(&pod, "2026-01-01T00:01:00Z".parse().unwrap());
        cells[1..4]
            .iter()
            .map(|cell| cell.as_str().unwrap())
            .collect::<Vec<_>>()
            .join(" ")
    }

    #[test]
    fn the_status_column_matches_upstream() {
        let running = |name: &str| json!({"name": name, "ready": true, "state": {"running": {}}, "restartCount": 0});
        let ended = |name: &str, code: i32, reason: &str| json!({"name": name, "state": {"terminated": {"exitCode": code, "reason": reason}}, "restartCount": 0});
        let waiting = |name: &str, reason: &str| {
            json!({"name": name, "state": {"waiting": {"reason": reason}}, "restartCount": 3,
            "lastState": {"terminated": {"finishedAt": "2026-01-01T00:00:30Z"}}})
        };
        for (status, deleted, expected) in [
            (json!({"phase": "Pending"}), false, "0/2 Pending 0"),
            (
                json!({"phase": "Running", "containerStatuses": [running("a"), running("b")]}),
                false,
                "2/2 Running 0",
            ),
            (
                json!({"phase": "Running", "containerStatuses": [running("a"), running("b")]}),
                true,
                "2/2 Terminating 0",
            ),
            (
                json!({"phase": "Running", "containerStatuses": [running("a"), waiting("b", "CrashLoopBackOff")]}),
                false,
                "1/2 CrashLoopBackOff 3 (30s ago)",
            ),
            (
                json!({"phase": "Succeeded", "containerStatuses": [ended("a", 0, "Completed"), ended("b", 0, "Completed")]}),
                false,
                "0/2 Completed 0",
            ),
            (
                json!({"phase": "Running", "containerStatuses": [ended("a", 0, "Completed"), running("b")], "conditions": [{"type": "Ready", "status": "False"}]}),
                false,
                "1/2 NotReady 0",
            ),
            (
                json!({"phase": "Failed", "containerStatuses": [ended("a", 1, "Error"), ended("b", 137, "")]}),
                false,
                "0/2 Error 0",
            ),
            (
                json!({"phase": "Failed", "reason": "Evicted"}),
                false,
                "0/2 Evicted 0",
            ),
            (
                json!({"phase": "Pending", "initContainerStatuses": [running("i"), waiting("j", "PodInitializing")], "containerStatuses": [waiting("a", "PodInitializing")]}),
                false,
                "0/2 Init:0/2 0",
            ),
            (
                json!({"phase": "Pending", "initContainerStatuses": [ended("i", 0, "Completed"), running("j")]}),
                false,
                "0/2 Init:1/2 0",
            ),
            (
                json!({"phase": "Pending", "initContainerStatuses": [waiting("i", "CrashLoopBackOff")]}),
                false,
                "0/2 Init:CrashLoopBackOff 3 (30s ago)",
            ),
            (
                json!({"phase": "Pending", "initContainerStatuses": [ended("i", 2, "")]}),
                false,
                "0/2 Init:ExitCode:2 0",
            ),
            (
                json!({"phase": "Pending", "initContainerStatuses": [ended("i", 0, "Completed"), ended("j", 0, "Completed")],
                "containerStatuses": [waiting("a", "PodInitializing"), waiting("b", "PodInitializing")]}),
                false,
                "0/2 PodInitializing 6 (30s ago)",
            ),
            (
                json!({"phase": "Running", "reason": "NodeLost"}),
                true,
                "0/2 Unknown 0",
            ),
        ] {
            assert_eq!(shown(status.clone(), deleted), expected, "{status}");
        }
    }
}
