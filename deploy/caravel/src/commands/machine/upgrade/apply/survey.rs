//! Queries every server and node for the binary that it runs, and whether it accepts an upgrade.

use super::client::{Client, Daemon, Failure};
use super::plan::Machine;
use crate::commands::progress::Progress;
use anyhow::Context as _;
use caravel_diagnostics::member::is_voter_or_learner;
use caravel_upgrade::protocol::{Call, Obstacle, Status};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;

const CONCURRENCY: usize = 32;
const PAGE_SIZE: u32 = 500;

struct ListedNode {
    name: String,
    is_ready: bool,
    /// Whether the node runs Caravel and not an upstream kubelet.
    is_caravel: bool,
}

/// Returns the machines in this order: the followers, the leader, and then the nodes, sorted by
/// name. A process that is both a server and a node counts as one machine.
pub async fn machines(client: &Client, skipped: &[String]) -> anyhow::Result<Vec<Machine>> {
    let mut machines = inspect_servers(client).await?;
    let server_count = machines.len();
    let nodes = list_nodes(client).await.context("list the nodes")?;
    let (total, mut progress) = (nodes.len(), Progress::begin());
    let inspections = nodes
        .into_iter()
        .map(|node| inspect_node(client, node, skipped));
    let mut results = futures::stream::iter(inspections).buffered(CONCURRENCY);
    while let Some(result) = results.next().await {
        let node = result?;
        let same_process = machines[..server_count]
            .iter_mut()
            .find(|server| is_same_process(server, &node));
        match same_process {
            Some(server) => {
                server.node = node.node;
                server.was_ready = node.was_ready;
            }
            None => machines.push(node),
        }
        progress.update(|| format!("reached {} of {total} nodes", machines.len() - server_count));
    }
    if let Some(unknown) = skipped
        .iter()
        .find(|name| !machines.iter().any(|machine| machine.is_named(name)))
    {
        anyhow::bail!("--skip: no server or node is named {unknown:?}");
    }
    Ok(machines)
}

/// Inspects the followers, and then the leader.
async fn inspect_servers(client: &Client) -> anyhow::Result<Vec<Machine>> {
    let mut membership = client.members().await?;
    // Keep only the current voters and learners.
    membership.members.retain(is_voter_or_learner);
    membership
        .members
        .sort_by_key(|member| member.id == membership.leader);
    let mut servers = Vec::new();
    for member in membership.members {
        servers.push(Machine {
            status: inspect(client, Daemon::Server(member.id)).await?,
            name: member.name,
            member_id: Some(member.id),
            ..Machine::default()
        });
    }
    Ok(servers)
}

async fn inspect_node(
    client: &Client,
    node: ListedNode,
    skipped: &[String],
) -> anyhow::Result<Machine> {
    let status = if skipped.contains(&node.name) {
        // A skipped node is not queried, so it has no status and no error message.
        Err(String::new())
    } else if !node.is_caravel {
        Ok(Status {
            version: "-".to_owned(),
            obstacle: Some(Obstacle {
                // The node refuses upgrades by design, and not because of a fault.
                intended: true,
                message: "it is a stock kubelet".to_owned(),
            }),
            ..Status::default()
        })
    } else {
        inspect(client, Daemon::Node(&node.name)).await?
    };
    // The upgrade requires a node that was Ready to become Ready again. A node `on_trial` counts as
    // one, because an interrupted upgrade left it on an unconfirmed binary that may have broken it.
    let was_ready = node.is_ready || status.as_ref().is_ok_and(|status| status.on_trial);
    Ok(Machine {
        status,
        node: Some(node.name.clone()),
        name: node.name,
        member_id: None,
        was_ready,
    })
}

fn is_same_process(server: &Machine, node: &Machine) -> bool {
    match (&server.status, &node.status) {
        (Ok(of_server), Ok(of_node)) => of_server.instance == of_node.instance,
        _ => false,
    }
}

/// Requests a daemon's status. The outer error, for a forbidden request, aborts the command. The
/// inner error concerns only this daemon.
async fn inspect(client: &Client, daemon: Daemon<'_>) -> anyhow::Result<Result<Status, String>> {
    match client.call(daemon, &Call::Inspect, &[]).await {
        Err(failure @ Failure::Forbidden(_)) => Err(failure.into()),
        result => Ok(result.map_err(|failure| failure.to_string())),
    }
}

async fn list_nodes(client: &Client) -> kube::Result<Vec<ListedNode>> {
    let api = caravel_client::Api::<Node>::all(client.api());
    let mut parameters = ListParams::default().limit(PAGE_SIZE);
    let mut nodes = Vec::new();
    loop {
        let page = api.list(&parameters).await?;
        for node in page.items {
            let is_ready = caravel_net::node::is_ready(&node);
            let is_caravel = caravel_net::node::is_caravel(&node);
            nodes.push(ListedNode {
                name: node.metadata.name.unwrap_or_default(),
                is_ready,
                is_caravel,
            });
        }
        parameters.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if parameters.continue_token.is_none() {
            return Ok(nodes);
        }
    }
}
