//! Reports the components of servers and nodes that fail, stall or have restarted. A *component* is
//! a named loop of a daemon, such as the scheduler, which the daemon supervises and restarts.

use super::daemons;
use crate::doctor::facts::Facts;
use crate::doctor::findings::{Finding, Severity};
use caravel_client::Kubeconfig;
use caravel_supervisor::{PATH, State, Status};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const MAX_COMPONENTS: usize = 256;

/// The components of each daemon, by `server NAME` or `node NAME`.
#[derive(Default, Serialize)]
pub(crate) struct Components(BTreeMap<String, Report>);

/// One daemon's components. The list is truncated as it is decoded, because a compromised node
/// could send a huge one.
#[derive(Serialize, Deserialize)]
#[serde(from = "Vec<Status>")]
struct Report(Vec<Status>);

impl From<Vec<Status>> for Report {
    fn from(mut statuses: Vec<Status>) -> Self {
        statuses.truncate(MAX_COMPONENTS);
        statuses.shrink_to_fit();
        Self(statuses)
    }
}

impl Components {
    pub async fn gather(kubeconfig: &Kubeconfig, facts: &Facts) -> Self {
        Self(BTreeMap::from_iter(
            daemons::from_all(kubeconfig, facts, PATH).await,
        ))
    }

    pub fn count(&self) -> usize {
        self.0.values().map(|report| report.0.len()).sum()
    }

    /// Returns one finding for each fault, however many daemons have that fault. `leader` is the
    /// Raft leader's name, and is given only if another server could take over the leadership.
    pub fn findings(&self, leader: Option<&str>) -> Vec<Finding> {
        let leader = leader.map(|name| format!("server {name}"));
        let mut groups = BTreeMap::<Fault, Vec<String>>::new();
        for (daemon, report) in &self.0 {
            let faults = |status| [Fault::of(status), Fault::of_tasks(status)];
            for fault in report.0.iter().flat_map(faults).flatten() {
                groups.entry(fault).or_default().push(daemon.clone());
            }
        }
        let findings = groups.into_iter().map(|(fault, daemons)| {
            let subject = daemons::subject(&daemons);
            let mut remedy = fault.remedy.to_owned();
            let is_on_leader = leader.as_ref().is_some_and(|name| daemons.contains(name));
            if is_on_leader && fault.severity == Severity::Problem {
                remedy += ". The leader is affected: `caravel member transfer-leadership` moves its work to another server";
            }
            Finding {
                severity: fault.severity,
                code: fault.code,
                message: format!("{subject}: {}", fault.message),
                subject,
                remedy,
            }
        });
        findings.collect()
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Fault {
    severity: Severity,
    code: &'static str,
    message: String,
    remedy: &'static str,
}

impl Fault {
    fn of(status: &Status) -> Option<Self> {
        let fault = |severity, code, what: String, remedy| Self {
            severity,
            code,
            message: format!("component {} {what}", status.name),
            remedy,
        };
        Some(match status.problem() {
            Some(problem) if status.state == State::Stalled => fault(
                Severity::Problem,
                "component-stalled",
                problem,
                "look for a hung disk, mount or plugin on that machine. If there is none, restart its service: caravel-server, caravel-node or caravel. Pods keep running",
            ),
            Some(problem) => fault(
                Severity::Problem,
                "component-failing",
                problem,
                "remove the cause, and it recovers by itself; see `journalctl -u 'caravel*'` on that machine. Report a panic as a bug",
            ),
            None if status.restarts > 0 => fault(
                Severity::Notice,
                "component-restarted",
                format!(
                    "has restarted {} time(s): {}",
                    status.restarts,
                    status.last_failure.as_deref().unwrap_or_default()
                ),
                "it runs again; see `journalctl -u 'caravel*'` on that machine. Report a panic as a bug",
            ),
            None => return None,
        })
    }

    /// A component may run a task for each object, such as each pod. Returns a fault if any such
    /// task has panicked.
    fn of_tasks(status: &Status) -> Option<Self> {
        (status.task_panics > 0).then(|| Self {
            severity: Severity::Notice,
            code: "component-restarted",
            message: format!(
                "component {} has restarted one object's task {} time(s) after a panic",
                status.name, status.task_panics
            ),
            remedy: "see `journalctl -u 'caravel*'` on that machine, and report the panic as a bug",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_finding_names_the_machines_the_component_and_the_cause() {
        use Severity::{Notice, Problem};
        for (state, restarts, crash_looping, expected) in [
            ("running", 0, false, None),
            ("waiting", 0, false, None),
            ("a state that only a later release knows", 0, false, None),
            (
                "running",
                2,
                false,
                Some((
                    Notice,
                    "component-restarted",
                    "has restarted 2 time(s): no disk",
                )),
            ),
            (
                "restarting",
                1,
                false,
                Some((Problem, "component-failing", "is restarting: no disk")),
            ),
            (
                "running",
                3,
                true,
                Some((Problem, "component-failing", "keeps failing: no disk")),
            ),
            (
                "stalled",
                0,
                false,
                Some((Problem, "component-stalled", "makes no progress")),
            ),
        ] {
            let list = json!([{"name": "pods", "state": state, "restarts": restarts, "crashLooping": crash_looping, "lastFailure": "no disk"}]);
            let reports = ["node a", "node b"]
                .map(|daemon| (daemon.to_owned(), from_value(list.clone()).unwrap()));
            let findings = Components(reports.into()).findings(None).into_iter();
            let found: Vec<_> = findings
                .map(|finding| (finding.severity, finding.code, finding.message))
                .collect();
            let expected = expected.map(|(severity, code, what)| {
                (
                    severity,
                    code,
                    format!("node a, node b: component pods {what}"),
                )
            });
            assert_eq!(found, Vec::from_iter(expected), "{state}");
        }
    }

    #[test]
    fn the_panic_of_one_objects_task_is_reported_in_addition_to_restarts() {
        let list = json!([{"name": "pods", "state": "running", "taskPanics": 2, "restarts": 1, "lastFailure": "no disk"}]);
        let findings =
            Components([("node a".into(), from_value(list).unwrap())].into()).findings(None);
        assert_eq!(
            Vec::from_iter(findings.iter().map(|finding| &finding.message)),
            [
                "node a: component pods has restarted 1 time(s): no disk",
                "node a: component pods has restarted one object's task 2 time(s) after a panic"
            ]
        );
    }

    #[test]
    fn an_error_response_is_not_a_report_and_a_long_report_is_truncated() {
        assert!(from_value::<Report>(json!({"kind": "Status", "code": 403})).is_err());
        let long: Report = from_value(vec![json!({}); 1000].into()).unwrap();
        assert_eq!(long.0.len(), MAX_COMPONENTS);
    }

    #[test]
    fn a_leadership_transfer_is_suggested_only_for_a_failing_leader() {
        for (state, leader, expected) in [
            ("restarting", "a", true),
            ("restarting", "b", false),
            ("running", "a", false),
        ] {
            let list = json!([{"name": "scheduler", "state": state, "restarts": 1}]);
            let components = Components([("server a".into(), from_value(list).unwrap())].into());
            let findings = components.findings(Some(leader));
            assert_eq!(findings[0].remedy.contains("transfer-leadership"), expected);
        }
    }
}
