//! Runs concurrent benchmark clients that take their requests from one queue. Each client sends its
//! next request when it has received the previous response.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::connection::{Connection, discard};
use super::grpc;
use super::namespace::Namespace;
use super::requests::{Protocol, Request};
use crate::figures::{per_second, summary};

const MAX_CLIENTS_PER_CONNECTION: usize = 64;

#[derive(Clone, Copy, clap::Args)]
pub struct Load {
    #[arg(long)]
    pub clients: NonZeroUsize,
    /// The total number of requests of all clients
    #[arg(long)]
    pub count: usize,
    #[arg(long, value_enum, default_value = "json")]
    pub protocol: Protocol,
}

/// Clients that are ready to start: they are connected, and their requests are encoded.
pub struct Clients {
    connections: Vec<Connection>,
    queue: Arc<Queue>,
}

struct Queue {
    requests: Vec<Request>,
    accept: &'static str,
    next: AtomicUsize,
}

pub struct Timing {
    pub index: usize,
    pub sent: Instant,
    latency: Duration,
}

impl Load {
    /// Connects the clients to the API server of the benchmark's `namespace`, and encodes all
    /// requests. `request` builds the request with a given index.
    pub async fn prepare_clients(
        self,
        namespace: &Namespace,
        request: impl Fn(usize) -> Result<Request>,
    ) -> Result<Clients> {
        let encode = |index| match self.protocol {
            Protocol::Grpc => grpc::call(request(index)?),
            _ => request(index),
        };
        let queue = Arc::new(Queue {
            requests: (0..self.count).map(encode).collect::<Result<_>>()?,
            accept: self.protocol.media_type(),
            next: AtomicUsize::new(0),
        });
        let endpoint = &namespace.endpoint;
        let connections = Connection::open_many(
            endpoint,
            self.protocol,
            self.clients.get(),
            MAX_CLIENTS_PER_CONNECTION,
        );
        let connections = Box::pin(connections).await?;
        Ok(Clients { connections, queue })
    }
}

impl Clients {
    pub async fn send(self) -> Result<Vec<Timing>> {
        let mut clients = JoinSet::new();
        for connection in self.connections {
            clients.spawn(client(connection, self.queue.clone()));
        }
        let mut timings = Vec::new();
        while let Some(result) = clients.join_next().await {
            timings.extend(result??);
        }
        Ok(timings)
    }

    /// Sends the requests, and returns their rate, latencies and CPU time.
    pub async fn measure(self, namespace: &Namespace) -> Result<Value> {
        let requests = &self.queue.requests;
        let has_writes = requests.iter().any(|request| request.is_write);
        let meter = namespace.control_plane.start_cpu_meter()?;
        let start = Instant::now();
        let timings = self.send().await?;
        let per_s = per_second(timings.len(), start.elapsed());
        // Wait for the work that the control plane does after responding, so that its CPU time
        // counts.
        if has_writes {
            namespace.control_plane.wait_for_background_work().await;
        }
        let cpu = meter.per_operation(timings.len())?;
        let latency = summary(timings.iter().map(|timing| timing.latency).collect());
        Ok(json!({"per_s": per_s, "latency": latency, "cpu": cpu}))
    }
}

async fn client(mut connection: Connection, queue: Arc<Queue>) -> Result<Vec<Timing>> {
    let mut timings = Vec::new();
    loop {
        let index = queue.next.fetch_add(1, Ordering::Relaxed);
        let Some(request) = queue.requests.get(index) else {
            return Ok(timings);
        };
        let sent = Instant::now();
        discard(connection.send(request, queue.accept).await?).await?;
        let latency = sent.elapsed();
        timings.push(Timing {
            index,
            sent,
            latency,
        });
    }
}
