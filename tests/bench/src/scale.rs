//! Benchmarks a server with a large cluster of simulated nodes, each with its own certificate,
//! connections and watches (docs/benchmarks.md).
//!
//! The benchmark prints a line of JSON for each phase: the nodes join, workloads fill the cluster,
//! the cluster runs in a steady state, a zone fails, and the server restarts. An *application* is a
//! set of replicas with a Service and a PodDisruptionBudget.

mod client;
mod failures;
mod node;
mod pods;
mod stats;
mod watches;
mod workloads;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use caravel_client::{Credential, Kubeconfig};
use caravel_host::DedicatedThread;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use client::{Client, Target};
use failures::{create_marker_service, until, until_current};
use node::Cluster;
use stats::{Phases, STATS};
use workloads::Workloads;

/// The number of concurrent requests that create applications.
const CLIENTS: usize = 8;
/// There is one namespace for this many nodes, as in Kubernetes' own load test.
const NODES_PER_NAMESPACE: usize = 100;
/// Applications are created as long as fewer pods than this are waiting to run.
const MAX_PENDING_PODS: usize = 2_000;
/// With `--failures-only`, how many nodes open their remaining watches at a time.
const MAX_NODES_OPENING_WATCHES: usize = 128;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);

// `kubeconfig` and `server_pid` are those of the server under test.
#[derive(clap::Args)]
pub struct Args {
    /// The server's, with `node-token` beside it. The server listens on 127.0.0.1:6443
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Its memory and CPU time are reported, and the last phase kills it
    #[arg(long)]
    server_pid: u32,
    #[arg(long)]
    nodes: usize,
    #[arg(long)]
    pods: usize,
    #[arg(long)]
    services: usize,
    /// The length of the steady state
    #[arg(long)]
    window_seconds: u64,
    /// Skip the steady state, and add the Services, the budgets and most watches only once all pods run
    #[arg(long)]
    failures_only: bool,
    /// Starts the server again, with the same data
    #[arg(last = true, required = true)]
    server_command: Vec<String>,
}

pub async fn run(args: Args) -> Result<()> {
    ensure!(
        (1..=args.pods).contains(&args.services),
        "each Service needs a pod"
    );
    crate::fake_nodes::raise_open_file_limit()?;
    caravel_client::connect::install_crypto();
    let server = SocketAddr::from((Ipv4Addr::LOCALHOST, 6443));
    let admin = admin_client(&args, server)?;
    let token = std::fs::read_to_string(args.kubeconfig.with_file_name("node-token"))?;
    let cluster = Arc::new(Cluster {
        server,
        token: token.trim().parse()?,
        nodes: args.nodes,
        // A node watches only its pods until it gets one of these permits.
        watch_permits: Semaphore::new(if args.failures_only { 0 } else { args.nodes }),
        leases: DedicatedThread::start("leases")?,
    });
    let workloads = Arc::new(Workloads {
        namespaces: args.nodes.div_ceil(NODES_PER_NAMESPACE),
        applications: args.services,
        replicas: args.pods / args.services,
    });
    let mut phases = Phases::new(args.server_pid)?;

    workloads.create_namespaces(&admin).await?;
    let nodes =
        stream::iter(0..args.nodes).map(|index| Box::pin(node::start(cluster.clone(), index)));
    let mut nodes: Vec<_> = nodes.buffered(4 * CLIENTS).try_collect().await?;
    // In a very large cluster the nodes are *light*: they open fewer connections than real nodes,
    // to stay within the server's limit.
    let are_light = args.nodes > node::MAX_NODES_WITH_ALL_CONNECTIONS;
    phases.end("join", json!({"light_nodes": are_light}))?;

    fill(&admin, &workloads, args.failures_only).await?;
    phases.end("fill", json!({}))?;

    if args.failures_only {
        open_watches(&cluster).await;
        // Wait until every node has received a new Service, and so all earlier changes too.
        until_current(&nodes, create_marker_service(&admin).await?).await;
        phases.end("watches", json!({}))?;
    }
    // This background load continues through all remaining phases.
    let mut churn = JoinSet::new();
    churn.spawn(add_a_pod_every_second(admin.clone(), workloads));
    if !args.failures_only {
        sleep(Duration::from_secs(args.window_seconds)).await;
        phases.end("steady", json!({}))?;
    }

    // The results of the two failure phases are checked only at the end, so that their figures are
    // printed even if a recovery times out.
    let mut figures = json!({});
    let zone_recovery = Box::pin(failures::fail_zone(&admin, &mut nodes, &mut figures));
    let zone_result = timeout(RECOVERY_TIMEOUT, zone_recovery).await;
    figures["not_ready"] = json!(count_not_ready(&admin).await.ok());
    phases.end("zone", figures)?;

    let killed = Instant::now();
    let mut new_server = failures::restart(args.server_pid, &args.server_command).await?;
    // From here on, CPU and memory are measured for the new server process.
    let mut phases = Phases::new(new_server.id().context("the server has exited")?)?;
    let mut figures = json!({});
    let restart_recovery = failures::recover(&admin, &nodes, killed, &mut figures);
    let restart_result = timeout(RECOVERY_TIMEOUT, restart_recovery).await;
    let not_ready = count_not_ready(&admin).await.ok();
    figures["not_ready"] = json!(not_ready);
    phases.end("restart", figures)?;
    new_server.kill().await?;
    // The first `?` reports a timeout, and the second an error of the phase itself.
    zone_result.context("not every node is current after the zone failed")??;
    restart_result.context("not every node is current after the restart")??;
    // `fail_zone` has removed the failed nodes from `nodes`. Only those may be NotReady.
    ensure!(
        not_ready == Some(args.nodes - nodes.len()),
        "healthy nodes are NotReady"
    );
    Ok(())
}

fn admin_client(args: &Args, server: SocketAddr) -> Result<Arc<Client>> {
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

/// Lets the nodes open their remaining watches, at most `MAX_NODES_OPENING_WATCHES` nodes at a
/// time. Each node already has one watch, for its pods.
async fn open_watches(cluster: &Cluster) {
    for permitted in 1..=cluster.nodes {
        cluster.watch_permits.add_permits(1);
        // Before the next permit, all but the most recently permitted nodes must have finished.
        let finished_nodes = permitted.saturating_sub(MAX_NODES_OPENING_WATCHES);
        let expected_watches = cluster.nodes + finished_nodes * (watches::STREAMS_PER_NODE - 1);
        until(|| STATS.watches.get() >= expected_watches).await;
    }
}

/// Creates the applications, and returns when every pod is running. With `pods_first`, the Services
/// and PodDisruptionBudgets are created last, so that the server reconciles each of them only once,
/// and not once per pod.
async fn fill(admin: &Client, workloads: &Workloads, pods_first: bool) -> Result<()> {
    let until_running = |pods: usize| until(move || STATS.running.get() >= pods);
    let creations = stream::iter(0..workloads.applications).map(async |index| {
        // The earlier applications have `index * replicas` pods. Wait until most of them run.
        until_running((index * workloads.replicas).saturating_sub(MAX_PENDING_PODS)).await;
        if index % 1_000 == 999 {
            eprintln!("{} pods are running", STATS.running.get());
        }
        if !pods_first {
            workloads.create_service_and_pdb(admin, index).await?;
        }
        workloads.create(admin, index).await
    });
    creations
        .buffer_unordered(CLIENTS)
        .try_collect::<()>()
        .await?;
    until_running(workloads.applications * workloads.replicas).await;
    if pods_first {
        let services = stream::iter(0..workloads.applications).map(async |index| {
            workloads.create_service_and_pdb(admin, index).await?;
            workloads.until_endpoint_slice_exists(admin, index).await
        });
        services
            .buffer_unordered(4 * CLIENTS)
            .try_collect::<()>()
            .await?;
    }
    Ok(())
}

async fn add_a_pod_every_second(admin: Arc<Client>, workloads: Arc<Workloads>) {
    for turn in 0..usize::MAX {
        workloads.add_pod(&admin, turn).await;
        sleep(Duration::from_secs(1)).await;
    }
}

/// Counts the nodes that are not Ready.
async fn count_not_ready(admin: &Client) -> Result<usize> {
    let nodes = admin.get("/api/v1/nodes").await?;
    let nodes = nodes["items"].as_array().into_iter().flatten();
    let conditions = nodes
        .filter_map(|node| node["status"]["conditions"].as_array())
        .flatten();
    Ok(conditions
        .filter(|condition| condition["type"] == "Ready" && condition["status"] != "True")
        .count())
}
