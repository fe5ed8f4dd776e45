//! `caravel logs --delete`: deletes one pod's kept logs. Any node may have some, so all are asked.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use caravel_client::Api;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use serde::Deserialize;

use super::{INCOMPLETE, warn};
use crate::cli::logs::{LogsArgs, Target};

const NODES_AT_ONCE: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Deserialize)]
struct Outcome {
    /// The number of pods of this name whose logs the node has deleted.
    deleted: usize,
    /// Whether the node still has a pod of this name.
    present: bool,
}

pub async fn run(client: kube::Client, namespace: &str, args: &LogsArgs) -> Result<ExitCode> {
    let Some(Target::Pod(pod)) = &args.target else {
        bail!("--delete needs the name of a pod");
    };
    let mut nodes = Vec::from_iter(args.node.clone());
    if nodes.is_empty() {
        let api = Api::<Node>::all(client.clone());
        let list = api
            .list(&ListParams::default())
            .await
            .context("list nodes")?;
        // A stock kubelet keeps no logs.
        let own = list.items.into_iter().filter(caravel_net::node::is_caravel);
        nodes.extend(own.filter_map(|node| node.metadata.name));
    }
    let client = &client;
    let requests = nodes.into_iter().map(|node| async move {
        let path = format!("/api/v1/nodes/{node}/proxy/keptLogs/{namespace}/{pod}");
        (node, request(client, path).await)
    });
    let mut outcomes = futures::stream::iter(requests).buffered(NODES_AT_ONCE);
    let (mut has_deleted, mut is_complete) = (false, true);
    while let Some((node, outcome)) = outcomes.next().await {
        if outcome.as_ref().is_ok_and(|outcome| outcome.deleted > 0) {
            println!("Deleted the kept logs of {pod} on {node}.");
            has_deleted = true;
        }
        let problem = match outcome {
            Ok(outcome) if outcome.present => {
                "the pod is still there; delete it, and run this again".to_owned()
            }
            Ok(_) => continue,
            Err(error) => caravel_client::describe(&error),
        };
        warn(&format!("logs may remain on {node}: {problem}"));
        is_complete = false;
    }
    if !is_complete {
        return Ok(INCOMPLETE.into());
    }
    anyhow::ensure!(
        has_deleted,
        "found no kept logs of a pod {pod} in namespace {namespace}"
    );
    Ok(ExitCode::SUCCESS)
}

async fn request(client: &kube::Client, path: String) -> Result<Outcome> {
    let request = http::Request::delete(path).body(Vec::new())?;
    let response = tokio::time::timeout(TIMEOUT, client.request_text(request)).await;
    let json = response.context("the node did not respond in time")??;
    Ok(serde_json::from_str(&json)?)
}
