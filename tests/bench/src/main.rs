//! Takes the measurements for the benchmark script `tests/bench/run` that a shell cannot time well.
//! Each command prints one JSON object.
//!
//! This program only measures, and asserts nothing about speed. Where Caravel is compared with
//! another program, such as etcd, the same code generates the load for both.

mod api;
mod binds;
mod containers;
mod cpu;
mod disk;
mod endpoint;
mod failover;
mod fake_nodes;
mod figures;
mod gather;
mod kv;
mod kv_server;
mod load;
mod quorum;
mod scale;
mod simulated;
mod webhook;

use clap::Parser;

/// The same allocator as in the `caravel` executable.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

// The `Kv` commands compare datastores through etcd's key-value API. `KvLoad` and `Api` generate
// load against any server of their API. `FakeNodes` simulates nodes that serve metrics, and
// `Gather` scrapes them.
#[derive(Parser)]
enum Command {
    /// Serve a Caravel store behind etcd's KV service, without TLS, as `etcd` itself does by default
    KvServe(kv_server::Args),
    /// Load etcd's KV service, whoever answers it
    KvLoad(load::Args),
    /// Kill the leader, and time the next put that another accepts
    KvFailover(failover::Args),
    /// Append records to a file, each made durable: the limit of this disk
    Disk(disk::Args),
    /// Start containers by Caravel's shim, crun and runc in turn, over one root file system
    Containers(containers::Args),
    /// Be many nodes that answer with metrics of a known load
    FakeNodes(fake_nodes::Args),
    /// Gather their metrics, and say what it costs and how old they are
    Gather(gather::Args),
    /// Load any Kubernetes API server
    Api(api::Args),
    /// Create pods for simulated nodes, and count how many are bound a second
    Binds(binds::Args),
    /// Fill a cluster of simulated nodes, fail a zone, and restart the server
    Scale(scale::Args),
    /// Serve an admission webhook that allows everything
    Webhook(webhook::Args),
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    match Command::parse() {
        Command::KvServe(args) => kv_server::run(args).await,
        Command::KvLoad(args) => load::run(args).await,
        Command::KvFailover(args) => failover::run(args).await,
        Command::Disk(args) => disk::run(&args),
        Command::Containers(args) => containers::run(args).await,
        Command::FakeNodes(args) => fake_nodes::run(args).await,
        Command::Gather(args) => gather::run(args).await,
        Command::Api(args) => api::run(args).await,
        Command::Binds(args) => binds::run(args).await,
        Command::Scale(args) => Box::pin(scale::run(args)).await,
        Command::Webhook(args) => webhook::run(args).await,
    }
}
