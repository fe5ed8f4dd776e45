//! Many Deployments on simulated nodes: the time until all are available, the latency of requests, the writes while idle.
//!
//! The nodes renew their leases and report each bound pod as ready. They share one watch.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::sleep_until;

use crate::figures::summary;
use crate::simulated::{Api, PODS, pod_spec};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const REPLICAS: usize = 100;
const RENEWAL: Duration = Duration::from_secs(10);
/// Renewals in flight, and as many reports of pods.
const IN_FLIGHT: usize = 64;

#[derive(clap::Args)]
pub struct Args {
    #[arg(long)]
    kubeconfig: PathBuf,
    #[arg(long)]
    nodes: u32,
    #[arg(long)]
    pods: usize,
    /// How long the settled cluster is observed
    #[arg(long)]
    idle_seconds: u32,
}

pub async fn run(args: Args) -> Result<()> {
    let api = Api::connect(&args.kubeconfig).await?;
    api.add_nodes(args.nodes as usize).await?;
    api.create(LEASES, args.nodes as usize, lease).await?;
    let latencies = || summary(std::mem::take(&mut *api.latencies.lock()));
    latencies();
    let begun = Instant::now();
    tokio::select! {
        settled = Box::pin(settle(&api, args.pods)) => settled?,
        failed = renew(&api, args.nodes, u32::MAX) => failed?,
    }
    let (seconds, busy) = (begun.elapsed().as_secs(), latencies());
    eprintln!("settled after {seconds} s");
    // One round for the last events to be written.
    renew(&api, args.nodes, args.nodes).await?;
    latencies();
    let before = api.revision().await?;
    let renewals = args.nodes * args.idle_seconds / RENEWAL.as_secs() as u32;
    renew(&api, args.nodes, renewals).await?;
    let writes = (api.revision().await? - before) as i64 - i64::from(renewals);
    println!(
        "{}",
        json!({"settled_s": seconds, "busy": busy, "idle": latencies(), "idle_writes": writes})
    );
    Ok(())
}

async fn settle(api: &Api, pods: usize) -> Result<()> {
    let deployment = |index| {
        let name = format!("app-{index}");
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
            "replicas": REPLICAS.min(pods - index * REPLICAS), "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": pod_spec("100m")}}})
    };
    // The watch is read at once, or the server would end it as too slow. The channel can hold every pod.
    let (sender, names) = futures::channel::mpsc::channel(pods);
    let watch = api.bound().await?.take(pods).map(Ok).forward(sender);
    let start = names.enumerate().map(|(index, name)| async move {
        let path = format!("{PODS}/{}/status", name?);
        api.send("PATCH", &path, Some(running())).await?;
        if index % 10_000 == 9_999 {
            eprintln!("{} pods are ready", index + 1);
        }
        anyhow::Ok(())
    });
    tokio::try_join!(
        api.create(DEPLOYMENTS, pods.div_ceil(REPLICAS), deployment),
        async { Ok(watch.await?) },
        start.buffer_unordered(IN_FLIGHT).try_collect::<()>(),
    )?;
    api.until_all(DEPLOYMENTS, |one| {
        one["status"]["availableReplicas"] == one["spec"]["replicas"]
    })
    .await
}

/// Renews `count` leases, node after node, at the pace of real nodes.
async fn renew(api: &Api, nodes: u32, count: u32) -> Result<()> {
    let begun = tokio::time::Instant::now();
    let renewals = stream::iter(0..count).map(|turn| async move {
        sleep_until(begun + RENEWAL * turn / nodes).await;
        let node = (turn % nodes) as usize;
        api.send("PATCH", &format!("{LEASES}/node-{node}"), Some(lease(node)))
            .await
            .map(drop)
    });
    renewals
        .buffer_unordered(IN_FLIGHT)
        .try_collect::<()>()
        .await?;
    Ok(())
}

fn lease(node: usize) -> Value {
    let name = format!("node-{node}");
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name},
        "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": format!("{:.6}", Timestamp::now())}})
}

fn running() -> Value {
    let now = format!("{:.0}", Timestamp::now());
    let conditions = ["Initialized", "ContainersReady", "Ready"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": now}));
    json!({"status": {"phase": "Running", "startTime": now, "conditions": conditions, "containerStatuses": [
        {"name": "main", "image": "pause", "imageID": "pause", "ready": true, "restartCount": 0, "state": {"running": {"startedAt": now}}}]}})
}
