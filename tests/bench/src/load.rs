//! Benchmarks a datastore through etcd's KV service. Concurrent clients put or read values, of 1 KB
//! by default. Each client sends its next request as soon as it has a response.
//!
//! There are two modes. A *timed* run warms up for a second, measures for `--seconds`, and then
//! stops the clients. With `--fill`, every request is measured, and the clients stop by themselves
//! once they have together sent that many requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use http::uri::PathAndQuery;
use serde_json::json;
use tonic::Request;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::cpu::ControlPlane;
use crate::figures::summary;
use crate::kv::{PUT, PutRequest, PutResponse, RANGE, RangeRequest, RangeResponse};

#[derive(clap::Args, Clone)]
pub struct Args {
    /// `http://host:port` of the service
    #[arg(long)]
    target: String,
    #[arg(long, default_value_t = 1)]
    clients: usize,
    /// The number of HTTP/2 connections that the clients share
    #[arg(long, default_value_t = 1)]
    connections: usize,
    /// The seconds to measure, after one second of warm-up
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    #[arg(long, default_value_t = 1024)]
    size: usize,
    /// The number of distinct keys, from which each request picks one at random
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Read instead of write
    #[arg(long)]
    range: bool,
    /// Make this many writes instead of running for a fixed time. The keys are written in order,
    /// wrapping around
    #[arg(long)]
    fill: Option<u64>,
    #[command(flatten)]
    control_plane: ControlPlane,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let mut channels = Vec::new();
    for _ in 0..args.connections.max(1) {
        let endpoint = Endpoint::from_shared(args.target.clone())?.tcp_nodelay(true);
        channels.push(endpoint.connect().await.context("connect")?);
    }
    // The clients record latencies while `measuring` is set, and stop when `end` is set. With
    // `--fill`, they take the numbers of their requests from `next_number`.
    let measuring = Arc::new(AtomicBool::new(args.fill.is_some()));
    let end = Arc::new(AtomicBool::new(false));
    let next_number = Arc::new(AtomicU64::new(0));
    // A timed run restarts the meter after the warm-up.
    let mut meter = args.control_plane.start_cpu_meter()?;
    let clients_started = Instant::now();
    let mut clients = tokio::task::JoinSet::new();
    for index in 0..args.clients {
        let channel = channels[index % channels.len()].clone();
        clients.spawn(client(
            args.clone(),
            index as u64,
            channel,
            measuring.clone(),
            end.clone(),
            next_number.clone(),
        ));
    }
    let mut timed_window = None;
    if args.fill.is_none() {
        tokio::time::sleep(Duration::from_secs(1)).await;
        meter = args.control_plane.start_cpu_meter()?;
        measuring.store(true, Ordering::Relaxed);
        let begun = Instant::now();
        tokio::time::sleep(Duration::from_secs(args.seconds)).await;
        end.store(true, Ordering::Relaxed);
        timed_window = Some(begun.elapsed());
    }
    let mut latencies = Vec::new();
    while let Some(done) = clients.join_next().await {
        latencies.extend(done??);
    }
    let elapsed = timed_window.unwrap_or_else(|| clients_started.elapsed());
    let mut figures = summary(latencies);
    let requests = figures["n"].as_u64().unwrap_or(0);
    figures["per_s"] = json!((requests as f64 / elapsed.as_secs_f64()).round());
    figures["clients"] = json!(args.clients);
    figures["cpu"] = meter.per_operation(requests as usize)?;
    println!("{figures}");
    Ok(())
}

/// Runs one client, which sends one request at a time, and returns its latencies. An error fails
/// the run, so that the results cannot hide errors.
async fn client(
    args: Args,
    client_number: u64,
    channel: Channel,
    measuring: Arc<AtomicBool>,
    end: Arc<AtomicBool>,
    next_number: Arc<AtomicU64>,
) -> anyhow::Result<Vec<Duration>> {
    let mut grpc = Grpc::new(channel);
    // Give each client its own seed, which must not be zero.
    let mut random = Random(client_number.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
    let mut latencies = Vec::new();
    while !end.load(Ordering::Relaxed) {
        let number = match args.fill {
            Some(count) => {
                let number = next_number.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    break;
                }
                number
            }
            None => random.next(),
        };
        let key = Bytes::from(format!("object-{}", number % args.keys));
        // The value is generated before the clock starts. It consists of random letters, so that
        // compression favours neither etcd nor Caravel.
        let value = if args.range {
            Bytes::new()
        } else {
            random.letters(args.size)
        };
        let begun = Instant::now();
        grpc.ready().await.context("a connection")?;
        if args.range {
            let codec = ProstCodec::<RangeRequest, RangeResponse>::default();
            let path = PathAndQuery::from_static(RANGE);
            grpc.unary(Request::new(RangeRequest { key }), path, codec)
                .await
                .context("range")?;
        } else {
            let codec = ProstCodec::<PutRequest, PutResponse>::default();
            let path = PathAndQuery::from_static(PUT);
            grpc.unary(Request::new(PutRequest { key, value }), path, codec)
                .await
                .context("put")?;
        }
        if measuring.load(Ordering::Relaxed) && !end.load(Ordering::Relaxed) {
            latencies.push(begun.elapsed());
        }
    }
    Ok(latencies)
}

/// An xorshift64* generator, which is too cheap to affect the measurement.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    fn letters(&mut self, count: usize) -> Bytes {
        const LETTERS: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-A";
        let mut text = Vec::with_capacity(count + 8);
        while text.len() < count {
            let mut bits = self.next();
            for _ in 0..8 {
                text.push(LETTERS[(bits & 63) as usize]);
                bits >>= 6;
            }
        }
        text.truncate(count);
        Bytes::from(text)
    }
}
