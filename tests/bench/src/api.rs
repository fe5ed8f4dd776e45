//! A load generator for any Kubernetes API server (docs/benchmarks.md).
//!
//! Rates and latencies are measured at the client. A failed request ends the run, so that no result
//! can hide a failure.

mod clients;
mod config_maps;
mod connection;
mod fan_out;
mod grpc;
mod namespace;
mod nodes;
mod objects;
mod pods;
mod requests;
mod scheduling;
mod status;
mod watch;

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::cpu::ControlPlane;
use crate::endpoint::Endpoint;
use clients::Load;
use namespace::Namespace;

const DEADLINE: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    endpoint: Endpoint,
    #[command(flatten)]
    control_plane: ControlPlane,
    /// The namespace to use, which is created if it does not exist
    #[arg(long, default_value = "bench")]
    namespace: String,
    #[command(subcommand)]
    workload: Workload,
}

#[derive(clap::Subcommand)]
enum Workload {
    /// Create ConfigMaps of 1 KB
    Create(Load),
    /// Get one ConfigMap repeatedly
    Get(Load),
    /// Create 500 ConfigMaps and list them repeatedly. The namespace must not have any yet
    ListConfigMaps(Load),
    /// Create ConfigMaps, and measure how long their events take to reach each watcher
    Watch {
        #[arg(long)]
        watchers: usize,
        #[command(flatten)]
        load: Load,
    },
    /// Create pods that no scheduler binds
    SeedPods(Load),
    /// Patch the status of bound pods as a kubelet does, twice for each pod
    Status(Load),
    /// List the namespace's pods repeatedly, without pagination
    List {
        #[arg(long)]
        count: usize,
        #[arg(long)]
        protobuf: bool,
    },
    /// Create Node objects and then pods, and wait until all pods are bound
    Schedule {
        #[arg(long)]
        nodes: usize,
        #[command(flatten)]
        load: Load,
    },
    /// Start and delete pods on real nodes, one at a time
    StartPods {
        #[arg(long)]
        count: usize,
    },
}

pub async fn run(args: Args) -> Result<()> {
    caravel_client::connect::install_crypto();
    let outcome = tokio::time::timeout(DEADLINE, Box::pin(measure(args)))
        .await
        .with_context(|| format!("the workload did not finish in {DEADLINE:?}"))?;
    let measurements = outcome?;
    println!("{measurements}");
    Ok(())
}

async fn measure(args: Args) -> Result<Value> {
    let namespace = Namespace::ensure(args.endpoint, args.control_plane, &args.namespace).await?;
    match args.workload {
        Workload::Create(load) => config_maps::create(&namespace, load).await,
        Workload::Get(load) => config_maps::get(&namespace, load).await,
        Workload::ListConfigMaps(load) => config_maps::list(&namespace, load).await,
        Workload::Watch { watchers, load } => fan_out::run(&namespace, watchers, load).await,
        Workload::Status(load) => status::run(&namespace, load).await,
        Workload::SeedPods(load) => pods::seed(&namespace, load).await,
        Workload::List { count, protobuf } => pods::list(&namespace, count, protobuf).await,
        Workload::Schedule { nodes, load } => scheduling::run(&namespace, nodes, load).await,
        Workload::StartPods { count } => pods::start(&namespace, count).await,
    }
}
