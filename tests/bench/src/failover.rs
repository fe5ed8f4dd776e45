//! From the failure of the leader to the next put that is accepted, whoever answers etcd's KV service.
//!
//! A put that was handed to the dead leader may wait for long, so that new ones begin all the time, at every other server.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use http::uri::PathAndQuery;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use crate::kv::{PUT, PutRequest, PutResponse};

/// Between the beginnings of two puts at one server.
const PACE: Duration = Duration::from_millis(5);
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct Args {
    /// Process of the server that leads
    #[arg(long, required_unless_present = "fault")]
    leader: Option<i32>,
    /// Shell command that makes the leader fail, instead of `kill -9`
    #[arg(long, conflicts_with = "leader")]
    fault: Option<String>,
    /// `http://host:port` of the others
    #[arg(long, value_delimiter = ',')]
    others: Vec<String>,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let mut others = Vec::new();
    for target in args.others {
        let endpoint = Endpoint::from_shared(target)?.tcp_nodelay(true);
        let channel = endpoint.connect().await.context("connect")?;
        let before = timeout(PATIENCE, put(channel.clone())).await;
        before?.context("a put before the leader is killed")?;
        others.push(channel);
    }
    if let Some(fault) = args.fault {
        let status = Command::new("sh").args(["-c", &fault]).status().await?;
        anyhow::ensure!(status.success(), "{fault}: {status}");
    }
    let begun = Instant::now();
    if let Some(leader) = args.leader {
        kill(Pid::from_raw(leader), Signal::SIGKILL).context("kill the leader")?;
    }
    let accepted = async {
        let mut puts = JoinSet::new();
        let mut turns = tokio::time::interval(PACE);
        loop {
            tokio::select! {
                _ = turns.tick() => for other in &others {
                    puts.spawn(put(other.clone()));
                },
                Some(done) = puts.join_next() => if matches!(done, Ok(Ok(()))) {
                    return begun.elapsed();
                },
            }
        }
    };
    let took = timeout(PATIENCE, accepted).await;
    let took = took.context("no put is accepted after the leader was killed")?;
    println!(
        "{}",
        json!({"ms": (took.as_secs_f64() * 1e4).round() / 10.0})
    );
    Ok(())
}

async fn put(channel: Channel) -> Result<(), Status> {
    let mut grpc = Grpc::new(channel);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let request = PutRequest {
        key: Bytes::from_static(b"failover"),
        value: Bytes::from_static(b"x"),
    };
    let codec = ProstCodec::<PutRequest, PutResponse>::default();
    let path = PathAndQuery::from_static(PUT);
    grpc.unary(Request::new(request), path, codec)
        .await
        .map(drop)
}
