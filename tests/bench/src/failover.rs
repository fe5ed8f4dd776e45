//! Measures the time from the leader's failure until the cluster accepts a put again. It works with
//! any server that implements etcd's KV service.
//!
//! A put that was forwarded to the dead leader may hang for a long time. The benchmark therefore
//! keeps starting new puts at all remaining servers, without waiting for the earlier puts.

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

/// The time between the starts of two puts at one server.
const PUT_INTERVAL: Duration = Duration::from_millis(5);
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct Args {
    /// Process ID of the leader
    #[arg(long, required_unless_present = "fault")]
    leader: Option<i32>,
    /// Shell command that makes the leader fail, instead of `kill -9`
    #[arg(long, conflicts_with = "leader")]
    fault: Option<String>,
    /// `http://host:port` of each of the other servers
    #[arg(long, value_delimiter = ',')]
    others: Vec<String>,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let mut others = Vec::new();
    for target in args.others {
        let endpoint = Endpoint::from_shared(target)?.tcp_nodelay(true);
        let channel = endpoint.connect().await.context("connect")?;
        let first_put = timeout(TIMEOUT, put(channel.clone())).await;
        first_put?.context("a put before the leader is killed")?;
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
        let mut ticker = tokio::time::interval(PUT_INTERVAL);
        loop {
            tokio::select! {
                _ = ticker.tick() => for other in &others {
                    puts.spawn(put(other.clone()));
                },
                Some(done) = puts.join_next() => if matches!(done, Ok(Ok(()))) {
                    return begun.elapsed();
                },
            }
        }
    };
    let took = timeout(TIMEOUT, accepted).await;
    let took = took.context("no put is accepted after the leader was killed")?;
    let tenths_of_ms = (took.as_secs_f64() * 1e4).round();
    println!("{}", json!({"ms": tenths_of_ms / 10.0}));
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
