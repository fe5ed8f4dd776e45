//! Requests a JSON report from each server and node. A daemon that does not serve the report, for
//! example because it runs an older release, is skipped. [`Facts`] lists the servers and nodes.

use crate::doctor::facts::Facts;
use caravel_client::{Kubeconfig, connect};
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Limited};
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::time::timeout;

const DAEMON_TIMEOUT: Duration = Duration::from_secs(5);
const ALL_NODES_TIMEOUT: Duration = Duration::from_secs(30);
const PARALLEL: usize = 32;
const MAX_REPORT_BYTES: usize = 1 << 20;
/// The maximum number of daemons that one finding of `caravel doctor` lists by name.
const MAX_LISTED: usize = 5;

/// Fetches the JSON at `path` from each daemon that responds in time. Each result is labelled
/// `server NAME` or `node NAME`.
pub(crate) async fn from_all<T: DeserializeOwned>(
    kubeconfig: &Kubeconfig,
    facts: &Facts,
    path: &str,
) -> Vec<(String, T)> {
    let mut reports = Vec::new();
    for server in facts.servers.iter().filter(|server| server.health.is_ok()) {
        let client = connect::client(&kubeconfig.config(), &server.member.api_url);
        if let Ok(client) = client {
            reports.extend(
                fetch(
                    client,
                    path.to_owned(),
                    format!("server {}", server.member.name),
                )
                .await,
            );
        }
    }
    if let Ok(client) = connect::connect(&kubeconfig.config()).await {
        reports.extend(from_nodes(&client, facts, path).await);
    }
    reports
}

/// Like [`from_all`], for the Caravel nodes only.
pub(crate) async fn from_nodes<T: DeserializeOwned>(
    client: &kube::Client,
    facts: &Facts,
    path: &str,
) -> Vec<(String, T)> {
    let mut requests = Vec::new();
    for node in facts.nodes.iter().flatten().filter(|node| node.is_caravel) {
        // `ready` is the node's Ready condition. `Unknown` means that the node is unreachable.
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
        .take_until(tokio::time::sleep(ALL_NODES_TIMEOUT));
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
        let body = Limited::new(response.into_body(), MAX_REPORT_BYTES)
            .collect()
            .await
            .ok()?;
        serde_json::from_slice(&body.to_bytes()).ok()
    };
    let Ok(Some(report)) = timeout(DAEMON_TIMEOUT, Box::pin(exchange)).await else {
        return None;
    };
    Some((daemon, report))
}

/// Returns the subject of a finding that concerns several daemons, such as
/// `node a, node b and 3 more`.
pub(crate) fn subject(daemons: &[String]) -> String {
    let mut subject = daemons[..daemons.len().min(MAX_LISTED)].join(", ");
    if daemons.len() > MAX_LISTED {
        subject += &format!(" and {} more", daemons.len() - MAX_LISTED);
    }
    subject
}
