//! The benchmarks that create, list and start pods.

use std::time::{Duration, Instant};

use anyhow::Result;
use http::Method;
use serde_json::{Value, json};

use super::clients::{Clients, Load};
use super::connection::{Connection, discard};
use super::namespace::Namespace;
use super::objects::EventType;
use super::requests::{JSON, Request, pod};
use super::watch::Watch;
use crate::figures::{milliseconds, summary};

pub const DEFAULT_SCHEDULER: &str = "default-scheduler";
/// The pause between opening a pod's watch and creating the pod.
const DELAY_BEFORE_CREATE: Duration = Duration::from_millis(50);

fn name(run_id: i64, index: usize) -> String {
    format!("p-{run_id}-{index}")
}

/// Prepares clients that create `load.count` pods with this `schedulerName`.
pub async fn writers(namespace: &Namespace, load: Load, scheduler: &str) -> Result<Clients> {
    let request = |index: usize| {
        let json = pod(&name(namespace.run_id, index), "schedulerName", scheduler);
        Request::create(&namespace.pods, json, load.protocol)
    };
    load.prepare_clients(namespace, request).await
}

/// Measures the creation of pods that stay Pending, because they name a scheduler that does not
/// exist.
pub async fn seed(namespace: &Namespace, load: Load) -> Result<Value> {
    let clients = writers(namespace, load, "nobody").await?;
    clients.measure(namespace).await
}

/// Measures `count` consistent lists of the pods over HTTP/1.1, each until its last byte. The first
/// list is also reported separately, because it runs with cold caches.
pub async fn list(namespace: &Namespace, count: usize, protobuf: bool) -> Result<Value> {
    let accept = if protobuf {
        caravel_protobuf::MEDIA_TYPE
    } else {
        JSON
    };
    let mut connection = Connection::open(&namespace.endpoint).await?;
    let request = Request::get(&namespace.pods);
    let mut latencies = Vec::new();
    let mut bytes = 0;
    let meter = namespace.control_plane.start_cpu_meter()?;
    for _ in 0..count {
        let sent = Instant::now();
        bytes = discard(connection.send(&request, accept).await?).await?;
        latencies.push(sent.elapsed());
    }
    let cpu = meter.per_operation(count)?;
    let first_ms = latencies.first().copied().map(milliseconds);
    Ok(json!({"bytes": bytes, "first_ms": first_ms, "latency": summary(latencies), "cpu": cpu}))
}

/// Starts `count` pods, one at a time, and measures how long each takes to be bound and to run.
pub async fn start(namespace: &Namespace, count: usize) -> Result<Value> {
    let path = &namespace.pods;
    let mut connection = Connection::open(&namespace.endpoint).await?;
    let mut to_bound = Vec::<Duration>::new();
    let mut to_running = Vec::<Duration>::new();
    for index in 0..count {
        let pod_name = name(namespace.run_id, index);
        let version = connection.resource_version(path).await?;
        let query = format!("resourceVersion={version}&fieldSelector=metadata.name%3D{pod_name}");
        let mut events = Watch::open(&namespace.endpoint, path, &query).await?;
        tokio::time::sleep(DELAY_BEFORE_CREATE).await;

        let sent = Instant::now();
        let body = pod(&pod_name, "schedulerName", DEFAULT_SCHEDULER);
        let post = connection.call(Method::POST, path, body);
        let binding = events.until(|event| event.object.is_bound());
        // `until` returns the event and its time.
        let (_, (_, bound_at)) = tokio::try_join!(post, binding)?;
        let (_, running_at) = events
            .until(|event| event.object.status.phase == "Running")
            .await?;
        to_bound.push(bound_at - sent);
        to_running.push(running_at - sent);

        connection
            .call(Method::DELETE, &format!("{path}/{pod_name}"), String::new())
            .await?;
        events
            .until(|event| event.r#type == EventType::Deleted)
            .await?;
    }
    Ok(json!({"post_to_bound": summary(to_bound), "post_to_running": summary(to_running)}))
}
