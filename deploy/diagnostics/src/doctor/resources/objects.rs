//! Adds the API server's report on unhealthy objects to the findings of `caravel doctor` (ADR 88).
//! The web UI's Overview shows the same report.

use crate::doctor::findings::{Finding, Severity};
use anyhow::Context as _;
use caravel_client::{Kubeconfig, connect, describe};
use caravel_health::{Fix, Reference, Report};
use serde::de::DeserializeOwned;
use std::time::Duration;

/// An older server ignores `report` and lists pods. The field selector matches no pod, which keeps
/// that response small.
const PATH: &str = "/api/v1/pods?report=problems&fieldSelector=spec.nodeName%3Dcaravel.io%2Fnone";
const TIMEOUT: Duration = Duration::from_secs(30);
/// Pairs of a kind and a finding's code. If `caravel doctor` has made that finding about an object
/// itself, the server's finding about the object is dropped, because its remedy is less helpful.
const ALREADY_REPORTED: [(&str, &str); 4] = [
    ("Node", "node-not-ready"),
    ("Node", "node-pressure"),
    ("APIService", "api-unavailable"),
    ("Secret", "site-certificate"),
];

/// Adds the server's findings to `findings`, and returns a description of what was checked.
pub async fn check(kubeconfig: &Kubeconfig, findings: &mut Vec<Finding>) -> Option<String> {
    match request(kubeconfig, PATH).await {
        Ok(report) => return Some(merge(report, findings)),
        Err(error) => findings.push(unchecked(&describe(&error))),
    }
    None
}

pub(crate) async fn request<T: DeserializeOwned>(
    kubeconfig: &Kubeconfig,
    path: &str,
) -> anyhow::Result<T> {
    let response = Box::pin(async {
        let client = connect::connect(&kubeconfig.config()).await?;
        anyhow::Ok(
            client
                .request_text(http::Request::get(path).body(Vec::new())?)
                .await?,
        )
    });
    let Ok(result) = tokio::time::timeout(TIMEOUT, response).await else {
        anyhow::bail!("no response within {} s", TIMEOUT.as_secs());
    };
    let body = result?;
    serde_json::from_str(&body)
        .ok()
        .context("a server runs a release without this check")
}

/// The warning that some objects could not be checked.
fn unchecked(why: &str) -> Finding {
    Finding {
        severity: Severity::Warning,
        code: "objects-unchecked",
        subject: String::new(),
        message: format!("not all objects were checked: {why}"),
        remedy: "kubectl events --all-namespaces --types=Warning".to_owned(),
    }
}

fn merge(report: Report, findings: &mut Vec<Finding>) -> String {
    for finding in report.findings {
        let name = qualified(&finding.about);
        let kind = finding.about.kind.as_str();
        if findings
            .iter()
            .any(|own| own.subject == name && ALREADY_REPORTED.contains(&(kind, own.code)))
        {
            continue;
        }
        // The extent says how much is affected, such as `0 of 3 ready`.
        let extent = if finding.extent.is_empty() {
            String::new()
        } else {
            format!(" ({})", finding.extent)
        };
        findings.push(Finding {
            severity: match finding.severity {
                caravel_health::Severity::Problem => Severity::Problem,
                caravel_health::Severity::Warning => Severity::Warning,
            },
            code: "object-unhealthy",
            subject: format!("{kind} {name}"),
            message: format!(
                "{kind} {name}: {}{extent}: {}",
                finding.reason, finding.cause
            ),
            remedy: command(&finding.fix),
        });
    }
    if report.omitted > 0 {
        findings.push(Finding {
            severity: Severity::Notice,
            code: "objects-omitted",
            subject: String::new(),
            message: format!("{} more unhealthy object(s) are not shown", report.omitted),
            remedy: "choose a namespace in the Overview of `caravel ui`".to_owned(),
        });
    }
    findings.extend(report.incomplete.iter().map(|why| unchecked(why)));
    if !report.forbidden.is_empty() {
        findings.push(unchecked(&format!(
            "you may not list {}",
            Vec::from_iter(report.forbidden).join(", ")
        )));
    }
    let mut checked = format!(
        "the desired state and the repeating warnings of {} objects of {} kinds",
        report.objects, report.kinds
    );
    if report.silenced > 0 {
        checked += &format!("; {} object(s) have a silenced finding", report.silenced);
    }
    if report.in_progress > 0 {
        checked += &format!(
            "; {} workload(s) are still starting or stopping",
            report.in_progress
        );
    }
    checked
}

pub(crate) fn qualified(
    Reference {
        namespace, name, ..
    }: &Reference,
) -> String {
    if namespace.is_empty() {
        name.clone()
    } else {
        format!("{namespace}/{name}")
    }
}

fn command(fix: &Fix) -> String {
    let (verb, object) = match fix {
        Fix::Describe(object) | Fix::Follow(object) => {
            (format!("kubectl describe {}", object.resource), object)
        }
        Fix::Edit(object) => (format!("kubectl edit {}", object.resource), object),
        Fix::Logs(pod) => ("kubectl logs --all-containers".to_owned(), pod),
        Fix::Explain(pod) => ("caravel explain-pending".to_owned(), pod),
    };
    // An administrator pastes the command into a shell. A tenant can put any characters in the name
    // of a Role or in an owner reference, so an unsafe name is replaced by a placeholder.
    let is_safe = !object.name.starts_with('-')
        && object
            .name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-.:".contains(c));
    let name = if is_safe { &object.name } else { "NAME" };
    match object.namespace.as_str() {
        "" => format!("{verb} {name}"),
        namespace => format!("{verb} {name} -n {namespace}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(kind: &str, namespace: &str, name: &str) -> caravel_health::Finding {
        let about = Reference {
            namespace: namespace.into(),
            name: name.into(),
            kind: kind.into(),
            resource: kind.to_lowercase(),
        };
        caravel_health::Finding {
            severity: caravel_health::Severity::Problem,
            fix: Fix::Describe(about.clone()),
            about,
            reason: String::new(),
            extent: String::new(),
            cause: String::new(),
        }
    }

    #[test]
    fn each_object_is_named_once_with_a_command_that_is_safe_to_paste() {
        let mut findings = vec![Finding {
            code: "node-not-ready",
            subject: "a".into(),
            ..unchecked("")
        }];
        let found = vec![
            finding("Node", "", "a"),
            finding("Node", "", "b"),
            finding("Role", "shop", "$(id)"),
        ];
        merge(
            Report {
                findings: found,
                ..Report::default()
            },
            &mut findings,
        );
        let remedies = Vec::from_iter(findings[1..].iter().map(|finding| finding.remedy.as_str()));
        assert_eq!(
            remedies,
            [
                "kubectl describe node b",
                "kubectl describe role NAME -n shop"
            ]
        );
    }
}
