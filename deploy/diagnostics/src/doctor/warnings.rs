//! Collects the warnings that servers and nodes hold about their own set-up. A daemon of an older release has none.

use super::facts::Facts;
use super::findings::{Finding, Severity};
use caravel_client::{Kubeconfig, connect};
use caravel_exporter::warnings::{self, MAX_ENTRIES, PATH, Report};
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Limited};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::timeout;

const PER_DAEMON: Duration = Duration::from_secs(5);
const ALL_NODES: Duration = Duration::from_secs(30);
const PARALLEL: usize = 32;
const MAX_REPORT: usize = 1 << 20;
/// Daemons that one finding names.
const NAMED: usize = 5;

pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    let mut reports = Vec::new();
    for server in facts.servers.iter().filter(|server| server.health.is_ok()) {
        let client = connect::client(&kubeconfig.config(), &server.member.api_url);
        if let Ok(client) = client {
            reports.extend(
                fetch(
                    client,
                    PATH.to_owned(),
                    format!("server {}", server.member.name),
                )
                .await,
            );
        }
    }
    if let Ok(client) = connect::connect(&kubeconfig.config()).await {
        reports.extend(from_nodes(&client, facts, PATH).await);
    }
    grouped(reports)
}

/// The JSON at `path` of each node that serves it in time, with `node NAME`.
pub(super) async fn from_nodes<T: DeserializeOwned>(
    client: &kube::Client,
    facts: &Facts,
    path: &str,
) -> Vec<(String, T)> {
    let mut requests = Vec::new();
    for node in facts.nodes.iter().flatten() {
        if node
            .ready
            .as_ref()
            .is_some_and(|(status, ..)| status != "Unknown")
        {
            let path = format!("/api/v1/nodes/{}/proxy{path}", node.name);
            requests.push(fetch(client.clone(), path, format!("node {}", node.name)));
        }
    }
    let responses = stream::iter(requests)
        .buffered(PARALLEL)
        .take_until(tokio::time::sleep(ALL_NODES));
    responses
        .collect::<Vec<_>>()
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn fetch<T: DeserializeOwned>(
    client: kube::Client,
    path: String,
    daemon: String,
) -> Option<(String, T)> {
    let exchange = async {
        let request = http::Request::get(path)
            .body(kube::client::Body::empty())
            .ok()?;
        let response = client.send(request).await.ok()?;
        let body = Limited::new(response.into_body(), MAX_REPORT)
            .collect()
            .await
            .ok()?;
        serde_json::from_slice(&body.to_bytes()).ok()
    };
    Some((daemon, timeout(PER_DAEMON, Box::pin(exchange)).await.ok()??))
}

/// One finding for each warning, however many daemons have it.
fn grouped(reports: Vec<(String, Report)>) -> Vec<Finding> {
    let mut processes = BTreeSet::new();
    let mut groups = BTreeMap::<_, Vec<String>>::new();
    for (daemon, report) in reports {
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
            let mut subject = daemons[..daemons.len().min(NAMED)].join(", ");
            if daemons.len() > NAMED {
                subject += &format!(" and {} more", daemons.len() - NAMED);
            }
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
            report("server a", "1", "x"),
            report("node a", "1", "x"),
            report("node b", "2", "x"),
            report("node c", "3", "y"),
        ]);
        let messages: Vec<_> = found
            .iter()
            .map(|finding| finding.message.as_str())
            .collect();
        assert_eq!(messages, ["server a, node b: x", "node c: y"]);
    }
}
