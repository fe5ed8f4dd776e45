//! Health checks that apply to any kind, including custom resources: unhealthy conditions, and
//! deletions that do not finish. `check_nodes` is a separate check for Nodes. A [`Scan`] is one run
//! of all checks: it provides the objects, and collects the findings.

use crate::object::{AnyObject, AnyStatus, Condition, Conditions, Object};
use crate::report::Finding;
use crate::report::Severity::{self, Problem, Warning};
use crate::scan::{CONTROLLER_GRACE_SECONDS, RACE_GRACE_SECONDS, STARTUP_GRACE_SECONDS, Scan};
use caravel_api::time;
use caravel_store::Entry;
use serde::Deserialize;
use serde::de::IgnoredAny;

/// An object is reported if it still exists this many seconds after its deletion timestamp.
pub(crate) const TERMINATION_SECONDS: i64 = 300;

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The built-in kinds that have no dedicated check, and are judged by their conditions like custom resources.
const BUILT_IN: [&str; 3] = [
    "HorizontalPodAutoscaler",
    "APIService",
    "CustomResourceDefinition",
];

/// A condition's type, its unhealthy statuses, the seconds for which they are tolerated, and the
/// finding's severity.
const UNHEALTHY: &[(&str, &[&str], i64, Severity)] = &[
    ("AbleToScale", &["False"], RACE_GRACE_SECONDS, Problem),
    // New pods have no metrics at first.
    ("ScalingActive", &["False"], STARTUP_GRACE_SECONDS, Problem),
    ("NamesAccepted", &["False"], RACE_GRACE_SECONDS, Problem),
    ("Established", &["False"], CONTROLLER_GRACE_SECONDS, Problem),
    (
        "Accepted",
        &["False", "Unknown"],
        CONTROLLER_GRACE_SECONDS,
        Warning,
    ),
    (
        "ResolvedRefs",
        &["False"],
        CONTROLLER_GRACE_SECONDS,
        Warning,
    ),
    ("Conflicted", &["True"], CONTROLLER_GRACE_SECONDS, Warning),
    ("Programmed", &["False"], STARTUP_GRACE_SECONDS, Warning),
    (
        "Ready",
        &["False", "Unknown"],
        STARTUP_GRACE_SECONDS,
        Warning,
    ),
    ("Available", &["False"], STARTUP_GRACE_SECONDS, Warning),
    ("Degraded", &["True"], STARTUP_GRACE_SECONDS, Warning),
    ("Stalled", &["True"], RACE_GRACE_SECONDS, Warning),
    ("Failed", &["True"], RACE_GRACE_SECONDS, Warning),
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    conditions: Conditions,
    /// The status of each listener, if the object is a Gateway.
    listeners: Vec<AnyStatus>,
    /// The status for each Gateway, if the object is a Gateway API policy.
    ancestors: Vec<AnyStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    unschedulable: bool,
    taints: Option<Vec<Taint>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
}

pub(crate) fn check_nodes(scan: &Scan<'_>) {
    for (entry, node) in scan.objects::<Object<NodeSpec, AnyStatus>>("nodes") {
        let about = scan.reference(entry);
        let conditions = &node.status.conditions;
        let is_pressure = |name: &str| name.ends_with("Pressure") || name == "NetworkUnavailable";
        let pressure = conditions
            .iter()
            .find(|condition| condition.status == "True" && is_pressure(&condition.r#type));
        let mut taints = node.spec.taints.iter().flatten();
        let is_out_of_service = taints.any(|taint| taint.key == OUT_OF_SERVICE);
        match (conditions.get("Ready"), pressure) {
            (None, _) => scan.add(Finding::problem(
                &about,
                "NotReady",
                "It has never reported its status.",
            )),
            (Some(ready), _) if ready.status != "True" => scan.add(Finding {
                extent: format!("for {}", time::human(condition_age(scan, entry, ready))),
                ..Finding::problem(&about, "NotReady", &ready.message)
            }),
            (_, Some(pressure)) => scan.add(Finding::problem(
                &about,
                &pressure.r#type,
                &pressure.message,
            )),
            _ if is_out_of_service => {
                let cause = format!(
                    "It is Ready, but its taint keeps pods away. If the machine is back, run `kubectl taint node {} {OUT_OF_SERVICE}-`.",
                    about.name
                );
                scan.add(Finding::warning(&about, "OutOfService", cause));
            }
            _ if node.spec.unschedulable => {
                let cause = format!(
                    "It is Ready, but gets no new pods. If its maintenance is over, run `kubectl uncordon {}`.",
                    about.name
                );
                scan.add(Finding::warning(&about, "Cordoned", cause));
            }
            _ => {}
        }
    }
}

pub(crate) fn check_all_kinds(scan: &Scan<'_>) {
    for kind in scan
        .visible_kinds()
        .filter(|kind| kind.group_resource() != "pods")
    {
        let has_conditions = kind.custom.is_some() || BUILT_IN.contains(&kind.kind.as_str());
        for entry in scan.entries(kind) {
            let finding = if entry.meta.is_terminating() {
                overdue_deletion(scan, entry)
            } else if has_conditions && !scan.is_being_deleted(entry) {
                unhealthy_condition(scan, entry)
            } else {
                None
            };
            if let Some(finding) = finding {
                scan.add(finding);
            }
        }
    }
}

/// The seconds since the condition last changed, but at most the object's age.
fn condition_age(scan: &Scan<'_>, entry: &Entry, condition: &Condition) -> i64 {
    scan.age(condition.last_transition_time.max(entry.meta.created))
}

fn overdue_deletion<'a>(scan: &Scan<'a>, entry: &'a Entry) -> Option<Finding> {
    let overdue = scan.age(entry.meta.deletion);
    // Skip the object if the scan has used up its work budget for the namespace.
    if overdue <= TERMINATION_SECONDS || !scan.try_charge(entry, entry.json.len()) {
        return None;
    }
    let cause = if entry.meta.finalizers.is_empty() {
        // Without finalizers, look for the cause in the conditions. A Namespace's conditions say
        // which objects remain in it.
        let conditions = scan.parse::<AnyObject>(entry)?.status.conditions;
        let blocking = conditions
            .iter()
            .filter(|condition| condition.status == "True");
        Vec::from_iter(blocking.map(|condition| condition.message.as_str())).join(". ")
    } else {
        format!(
            "It waits for the finalizers {}.",
            entry.meta.finalizers.join(", ")
        )
    };
    let extent = format!("for {}", time::human(overdue));
    Some(Finding {
        extent,
        ..Finding::warning(&scan.reference(entry), "Terminating", cause)
    })
}

fn unhealthy_condition<'a>(scan: &Scan<'a>, entry: &'a Entry) -> Option<Finding> {
    let status = scan.parse::<Object<IgnoredAny, Status>>(entry)?.status;
    let parts = status.listeners.iter().chain(&status.ancestors);
    let nested_conditions = parts.flat_map(|part| part.conditions.iter());
    status
        .conditions
        .iter()
        .chain(nested_conditions)
        .find_map(|condition| {
            let &(name, statuses, tolerated_seconds, severity) = UNHEALTHY
                .iter()
                .find(|(name, ..)| *name == condition.r#type)?;
            let age = condition_age(scan, entry, condition);
            // `ScalingDisabled` is intentional: somebody scaled the autoscaler's target to zero.
            let is_unhealthy = statuses.contains(&condition.status.as_str())
                && condition.reason != "ScalingDisabled";
            let reason = if condition.reason.is_empty() {
                "Unhealthy"
            } else {
                &condition.reason
            };
            (is_unhealthy && age > tolerated_seconds).then(|| Finding {
                severity,
                extent: format!("{name}={} for {}", condition.status, time::human(age)),
                ..Finding::problem(&scan.reference(entry), reason, &condition.message)
            })
        })
}
