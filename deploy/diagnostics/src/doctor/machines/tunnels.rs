//! Reports the Ready nodes that a server reaches only through a tunnel, or not at all. A *tunnel*
//! is a connection that a node opens to a server, for the server to use if it cannot connect to the
//! node's kubelet port, for example because the node is behind NAT. A *stock* (upstream) kubelet
//! opens no tunnel.

use super::addresses;
use crate::doctor::facts::Facts;
use crate::doctor::findings::{Finding, Severity};
use crate::node_route::{self, Route};
use caravel_client::{Kubeconfig, connect};
use futures::{StreamExt as _, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const ALL_NODES_TIMEOUT: Duration = Duration::from_secs(30);
const READ_SETTING_TIMEOUT: Duration = Duration::from_secs(5);
const PARALLEL: usize = 32;
/// The delay before a second attempt, in case the node's daemon is reloading.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The most nodes that the notice lists by name.
const MAX_LISTED: usize = 5;
/// The part of a finding's message that is removed for a stock kubelet.
const OR_TUNNEL: &str = ", directly or through a tunnel";

/// A node, a server, and the route between them.
type ObservedRoute = (String, String, Route);

pub async fn findings(kubeconfig: &Kubeconfig, facts: &Facts) -> Vec<Finding> {
    let healthy = facts.servers.iter().filter(|server| server.health.is_ok());
    let clients = Vec::from_iter(healthy.filter_map(|server| {
        let client = connect::client(&kubeconfig.config(), &server.member.api_url).ok()?;
        Some((server.member.name.clone(), client))
    }));
    // Ask every healthy server how it reaches every Ready node.
    let mut requests = Vec::new();
    for node in facts.nodes.iter().flatten() {
        if node
            .ready
            .as_ref()
            .is_some_and(|(status, ..)| status == "True")
        {
            for (server, client) in clients.iter().cloned() {
                requests.push(observe(node.name.clone(), server, client));
            }
        }
    }
    let routes = stream::iter(requests)
        .buffer_unordered(PARALLEL)
        .take_until(tokio::time::sleep(ALL_NODES_TIMEOUT));
    let routes = routes.collect::<Vec<_>>().await;
    // The remedy for a tunnelled node depends on whether pod traffic is already encrypted.
    let setting = tokio::time::timeout(
        READ_SETTING_TIMEOUT,
        Box::pin(addresses::is_encrypted(kubeconfig)),
    );
    let is_encrypted = matches!(setting.await, Ok(Ok(true)));
    let mut findings = grouped(routes.into_iter().flatten(), is_encrypted);
    // A stock kubelet opens no tunnel, so its finding must not mention one.
    for finding in &mut findings {
        if facts
            .stock_kubelets()
            .any(|node| node.name == finding.subject)
        {
            finding.message = finding.message.replacen(OR_TUNNEL, "", 1);
            "a stock kubelet has no tunnel: let the servers connect to its port 10250, and approve its serving certificate (docs/operate/stock-kubelet.md)"
                .clone_into(&mut finding.remedy);
        }
    }
    findings
}

async fn observe(node: String, server: String, client: kube::Client) -> Option<ObservedRoute> {
    let mut route = node_route::of(&client, &node).await?;
    if matches!(route, Route::Failed(_)) {
        tokio::time::sleep(RETRY_DELAY).await;
        route = node_route::of(&client, &node).await?;
    }
    Some((node, server, route))
}

/// Returns a problem for each node that some server cannot reach, and one notice for all nodes that
/// some server reaches through a tunnel.
fn grouped(routes: impl Iterator<Item = ObservedRoute>, is_encrypted: bool) -> Vec<Finding> {
    let mut tunnelled = BTreeSet::new();
    // For each unreachable node: the error of each server that failed to reach it.
    let mut failed = BTreeMap::<String, BTreeMap<String, String>>::new();
    for (node, server, route) in routes {
        match route {
            Route::Reached { is_tunnelled, .. } => {
                if is_tunnelled {
                    tunnelled.insert(node);
                }
            }
            Route::Failed(why) => {
                failed.entry(node).or_default().insert(server, why);
            }
        }
    }
    let mut findings = Vec::from_iter(failed.into_iter().map(|(node, servers)| {
        let names = Vec::from_iter(servers.keys().cloned()).join(", ");
        let why = servers.into_values().next().unwrap_or_default();
        Finding {
            severity: Severity::Problem,
            code: "node-unreachable",
            message: format!("{names} cannot reach node {node}{OR_TUNNEL}: {why}"),
            subject: node,
            remedy: "check that its daemon runs, and that it can connect to every server: list their public URLs in its `server`. A node or server of release 0.4.0 or earlier needs the node's port 10250 open".into(),
        }
    }));
    if !tunnelled.is_empty() {
        let mut subject = Vec::from_iter(tunnelled.iter().take(MAX_LISTED).cloned()).join(", ");
        if tunnelled.len() > MAX_LISTED {
            subject += &format!(" and {} more", tunnelled.len() - MAX_LISTED);
        }
        let behind_nat = if is_encrypted {
            "this is expected, and pod encryption is already on"
        } else {
            "its pods need `pod-encryption: wireguard` on the servers, and nothing else"
        };
        findings.push(Finding {
            severity: Severity::Notice,
            code: "node-tunnel",
            message: format!("reached through a tunnel: {subject}"),
            subject,
            remedy: format!(
                "behind NAT, {behind_nat}. Otherwise let the servers connect to its port 10250"
            ),
        });
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnels_are_one_notice_and_each_unreachable_node_is_a_problem() {
        let reached = |is_tunnelled| Route::Reached {
            is_tunnelled,
            validity: (0, 1),
        };
        let routes = [
            ("a", "s1", reached(false)),
            ("b", "s1", reached(true)),
            ("b", "s2", reached(true)),
            ("c", "s1", reached(true)),
            ("c", "s2", Route::Failed("timeout".into())),
        ];
        let found = grouped(
            routes
                .into_iter()
                .map(|route| (route.0.into(), route.1.into(), route.2)),
            false,
        );
        assert_eq!(
            Vec::from_iter(found.iter().map(|finding| finding.message.as_str())),
            [
                "s2 cannot reach node c, directly or through a tunnel: timeout",
                "reached through a tunnel: b, c"
            ]
        );
    }

    #[test]
    fn wireguard_is_suggested_only_while_it_is_off() {
        for is_encrypted in [false, true] {
            let route = Route::Reached {
                is_tunnelled: true,
                validity: (0, 1),
            };
            let routes = std::iter::once(("a".to_owned(), "s1".to_owned(), route));
            let found = grouped(routes, is_encrypted);
            assert_eq!(found[0].remedy.contains("pods need"), !is_encrypted);
        }
    }
}
