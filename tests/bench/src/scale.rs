//! A large cluster of simulated nodes, each with its own certificate, connections and watches (docs/benchmarks.md).
//!
//! It prints a line for each phase: nodes join, workloads fill the cluster, steady state, a zone fails, all nodes list again.

mod client;
mod event;
mod informer;
mod node;
mod pods;
mod stats;
mod workloads;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use caravel_client::{Credential, Kubeconfig};
use caravel_host::DedicatedThread;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use client::{Client, Target};
use node::{Cluster, ZONES};
use stats::{Phases, STATS};
use workloads::Workloads;

const CLIENTS: usize = 8;
/// As in Kubernetes' own load test.
const NODES_PER_NAMESPACE: usize = 100;
/// Applications are created as long as fewer pods than this are waiting to run.
const PENDING: usize = 2_000;
const POLL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub struct Args {
    /// The server's, with `node-token` beside it. The server listens on 127.0.0.1:6443
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Its memory and CPU time are reported
    #[arg(long)]
    server_pid: u32,
    #[arg(long)]
    nodes: usize,
    #[arg(long)]
    pods: usize,
    #[arg(long)]
    services: usize,
    /// The length of the steady state. The zone failure gets twice as long, and listing at most that
    #[arg(long)]
    window_seconds: u64,
}

pub async fn run(args: Args) -> Result<()> {
    ensure!(
        (1..=args.pods).contains(&args.services),
        "each Service needs a pod"
    );
    crate::fake_nodes::many_files()?;
    caravel_client::connect::install_crypto();
    let server = SocketAddr::from((Ipv4Addr::LOCALHOST, 6443));
    let admin = admin(&args, server)?;
    let token = std::fs::read_to_string(args.kubeconfig.with_file_name("node-token"))?;
    let cluster = Arc::new(Cluster {
        server,
        token: token.trim().parse()?,
        nodes: args.nodes,
        version: watch::Sender::default(),
        relist: watch::Sender::default(),
        leases: DedicatedThread::start("leases")?,
    });
    let workloads = Arc::new(Workloads {
        namespaces: args.nodes.div_ceil(NODES_PER_NAMESPACE),
        applications: args.services,
        replicas: args.pods / args.services,
    });
    let window = Duration::from_secs(args.window_seconds);
    let mut phases = Phases::new(args.server_pid)?;

    workloads.create_namespaces(&admin).await?;
    let nodes = stream::iter(0..args.nodes).map(|index| node::start(cluster.clone(), index));
    let mut nodes: Vec<_> = nodes.buffered(4 * CLIENTS).try_collect().await?;
    phases.end("join", json!({}))?;

    fill(&admin, &workloads).await?;
    phases.end("fill", json!({}))?;

    let list = admin.get("/api/v1/namespaces?limit=1").await?;
    let version = list["metadata"]["resourceVersion"].as_str();
    cluster.version.send_replace(version.map(str::to_owned));
    let mut churn = JoinSet::new();
    churn.spawn(grow(admin.clone(), workloads));
    sleep(window).await;
    phases.end("steady", json!({}))?;

    nodes.iter_mut().step_by(ZONES).for_each(JoinSet::abort_all);
    sleep(2 * window).await;
    phases.end("zone", json!({"not_ready": not_ready(&admin).await.ok()}))?;

    cluster.relist.send_replace(());
    let begun = Instant::now();
    sleep(Duration::from_secs(1)).await;
    while STATS.listing.get() > 0 && begun.elapsed() < 2 * window {
        sleep(POLL).await;
    }
    phases.end("relist", json!({"not_ready": not_ready(&admin).await.ok()}))
}

fn admin(args: &Args, server: SocketAddr) -> Result<Arc<Client>> {
    let config = Kubeconfig::parse(&std::fs::read_to_string(&args.kubeconfig)?)?;
    let Credential::Certificate { cert, key } = &config.credential else {
        bail!("the kubeconfig has no client certificate");
    };
    Ok(Client::new(&Target {
        server,
        source: Ipv4Addr::LOCALHOST,
        tls: client::tls(&config.ca, cert, key)?,
    }))
}

/// Returns when every pod runs.
async fn fill(admin: &Client, workloads: &Workloads) -> Result<()> {
    let until_running = async |pods: usize| {
        while STATS.running.get() < pods {
            sleep(POLL).await;
        }
    };
    let creations = stream::iter(0..workloads.applications).map(async |index| {
        until_running((index * workloads.replicas).saturating_sub(PENDING)).await;
        if index % 1_000 == 999 {
            eprintln!("{} pods are running", STATS.running.get());
        }
        workloads.create(admin, index).await
    });
    creations
        .buffer_unordered(CLIENTS)
        .try_collect::<()>()
        .await?;
    until_running(workloads.applications * workloads.replicas).await;
    Ok(())
}

/// Adds a pod every second.
async fn grow(admin: Arc<Client>, workloads: Arc<Workloads>) {
    for turn in 0..usize::MAX {
        workloads.grow(&admin, turn).await;
        sleep(Duration::from_secs(1)).await;
    }
}

async fn not_ready(admin: &Client) -> Result<usize> {
    let nodes = admin.get("/api/v1/nodes").await?;
    let nodes = nodes["items"].as_array().into_iter().flatten();
    let conditions = nodes
        .filter_map(|node| node["status"]["conditions"].as_array())
        .flatten();
    Ok(conditions
        .filter(|condition| condition["type"] == "Ready" && condition["status"] != "True")
        .count())
}
