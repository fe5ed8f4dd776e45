//! Queries every server and node for the binary that it runs, and whether it accepts an upgrade.

use super::client::{Client, Daemon, Failure};
use super::plan::Machine;
use crate::commands::progress::Progress;
use anyhow::Context as _;
use caravel_diagnostics::member::is_there;
use caravel_upgrade::protocol::{Call, Obstacle, Status};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;

const CONCURRENCY: usize = 32;
const PAGE_SIZE: u32 = 500;

/// Returns the machines in this order: the followers, the leader, and then the nodes, sorted by
/// name. A process that is both a server and a node counts as one machine.
pub async fn machines(client: &Client, skipped: &[String]) -> anyhow::Result<Vec<Machine>> {
    let mut members = client.members().await?;
    // Keep only the current voters and learners.
    members.members.retain(is_there);
    members
        .members
        .sort_by_key(|member| member.id == members.leader);
    let mut machines = Vec::new();
    for member in members.members {
        machines.push(Machine {
            status: inspect(client, Daemon::Server(member.id)).await?,
            name: member.name,
            server: Some(member.id),
            ..Machine::default()
        });
    }
    let servers = machines.len();
    let nodes = nodes(client).await.context("list the nodes")?;
    let (total, mut progress) = (nodes.len(), Progress::begin());
    let inspected = nodes.into_iter().map(async |(name, is_ready, is_caravel)| {
        // A skipped node is not queried, so it has no status and no error message.
        let status = if skipped.contains(&name) {
            Err(String::new())
        } else if !is_caravel {
            Ok(Status {
                version: "-".to_owned(),
                obstacle: Some(Obstacle {
                    intended: true,
                    message: "it is a stock kubelet".to_owned(),
                }),
                ..Status::default()
            })
        } else {
            inspect(client, Daemon::Node(&name)).await?
        };
        // A node is *on trial* if an interrupted upgrade left it running a binary that is not
        // confirmed yet. That binary may be the reason why the node is not Ready. The node is
        // therefore treated as if it had been Ready, so the upgrade requires it to become Ready
        // again.
        let was_ready = is_ready || status.as_ref().is_ok_and(|status| status.on_trial);
        anyhow::Ok(Machine {
            status,
            node: Some(name.clone()),
            name,
            server: None,
            was_ready,
        })
    });
    let mut inspected = futures::stream::iter(inspected).buffered(CONCURRENCY);
    while let Some(node) = inspected.next().await.transpose()? {
        // A server and a node that run in one process report the same instance ID.
        let instance = |machine: &Machine| {
            machine
                .status
                .as_ref()
                .ok()
                .map(|status| status.instance.clone())
        };
        let same = machines[..servers]
            .iter_mut()
            .find(|server| instance(server).is_some() && instance(server) == instance(&node));
        match same {
            Some(server) => (server.node, server.was_ready) = (node.node, node.was_ready),
            None => machines.push(node),
        }
        progress.update(|| format!("reached {} of {total} nodes", machines.len() - servers));
    }
    if let Some(unknown) = skipped
        .iter()
        .find(|name| !machines.iter().any(|machine| machine.is_named(name)))
    {
        anyhow::bail!("--skip: no server or node is named {unknown:?}");
    }
    Ok(machines)
}

/// Requests a daemon's status. The outer error, for a forbidden request, aborts the command. The
/// inner error concerns only this daemon.
async fn inspect(client: &Client, daemon: Daemon<'_>) -> anyhow::Result<Result<Status, String>> {
    match client.call(daemon, &Call::Inspect, &[]).await {
        Err(failure @ Failure::Forbidden(_)) => Err(failure.into()),
        result => Ok(result.map_err(|failure| failure.to_string())),
    }
}

/// Returns each node's name, whether it is Ready, and whether it runs Caravel and not an upstream
/// kubelet.
async fn nodes(client: &Client) -> kube::Result<Vec<(String, bool, bool)>> {
    let api = caravel_client::Api::<Node>::all(client.api());
    let mut parameters = ListParams::default().limit(PAGE_SIZE);
    let mut nodes = Vec::new();
    loop {
        let page = api.list(&parameters).await?;
        for node in page.items {
            let is_ready = caravel_net::node::is_ready(&node);
            let is_caravel = caravel_net::node::is_caravel(&node);
            nodes.push((node.metadata.name.unwrap_or_default(), is_ready, is_caravel));
        }
        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(nodes);
        }
    }
}
