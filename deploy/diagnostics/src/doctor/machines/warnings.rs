//! Collects the warnings that servers and nodes report about their own configuration and machine. A
//! daemon of an older release reports no warnings.

use super::daemons;
use crate::doctor::facts::Facts;
use crate::doctor::findings::{Finding, Severity};
use caravel_client::Kubeconfig;
use caravel_exporter::warnings::{self, MAX_ENTRIES, PATH, Report};
use std::collections::{BTreeMap, BTreeSet};

pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    grouped(daemons::from_all(kubeconfig, facts, PATH).await)
}

/// Returns one finding for each distinct warning, which names all daemons that report it. Each
/// report comes with the name of its daemon.
fn grouped(reports: Vec<(String, Report)>) -> Vec<Finding> {
    let mut processes = BTreeSet::new();
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for (daemon, report) in reports {
        // A server and a node can run in one process, and then report the same warnings.
        if !processes.insert(report.process) {
            continue;
        }
        for entry in report.items.into_iter().take(MAX_ENTRIES) {
            let severity = match entry.severity {
                warnings::Severity::Problem => Severity::Problem,
                warnings::Severity::Notice => Severity::Notice,
            };
            groups
                .entry((severity, entry.message, entry.remedy))
                .or_default()
                .push(daemon.clone());
        }
    }
    let findings = groups
        .into_iter()
        .map(|((severity, message, remedy), daemons)| {
            let subject = daemons::subject(&daemons);
            Finding {
                severity,
                code: "setup",
                message: format!("{subject}: {message}"),
                subject,
                remedy,
            }
        });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_warnings_are_one_finding_and_a_process_counts_once() {
        let report = |daemon: &str, process: &str, message: &str| {
            let entry = warnings::Entry {
                severity: warnings::Severity::Problem,
                message: message.into(),
                remedy: String::new(),
            };
            (
                daemon.to_owned(),
                Report {
                    process: process.into(),
                    items: vec![entry],
                },
            )
        };
        let found = grouped(vec![
            report("server a", "process 1", "x"),
            // This node runs in the same process as the server, so it is not named.
            report("node a", "process 1", "x"),
            report("node b", "process 2", "x"),
            report("node c", "process 3", "y"),
        ]);
        let messages: Vec<_> = found
            .iter()
            .map(|finding| finding.message.as_str())
            .collect();
        assert_eq!(messages, ["server a, node b: x", "node c: y"]);
    }
}
