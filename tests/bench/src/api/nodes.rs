//! Creates Node objects that have no kubelet, so that benchmarks can schedule pods.

use std::time::{Duration, Instant};

use anyhow::Result;
use http::Method;
use serde_json::json;

use super::clients::Load;
use super::connection::Connection;
use super::namespace::Namespace;
use super::requests::{Protocol, Request};
use crate::endpoint::Endpoint;
use crate::simulated::ZONE;

const NODES: &str = "/api/v1/nodes";
const NAME_PREFIX: &str = "bench-node-";
/// How long to wait for the not-ready taints to be removed. It is short because the nodes send no
/// heartbeats: the benchmark must finish before the node lifecycle controller marks them as
/// unreachable.
const TAINT_TIMEOUT: Duration = Duration::from_secs(15);

pub fn name(run_id: i64, index: usize) -> String {
    format!("{NAME_PREFIX}{run_id}-{index}")
}

/// Creates `count` nodes, and waits until they are schedulable.
pub async fn create(namespace: &Namespace, count: usize, load: Load) -> Result<()> {
    let request = |index| Request::create(NODES, node(namespace.run_id, index), Protocol::Json);
    let clients = Load { count, ..load }
        .prepare_clients(namespace, request)
        .await?;
    clients.send().await?;
    untaint(&namespace.endpoint).await
}

fn node(run_id: i64, index: usize) -> String {
    let name = name(run_id, index);
    let now = format!("{:.0}", jiff::Timestamp::now());
    let labels = json!({"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", ZONE: format!("z{}", index % 3)});
    let resources =
        json!({"cpu": "32", "memory": "256Gi", "pods": "110", "ephemeral-storage": "100Gi"});
    let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": now, "lastTransitionTime": now});
    let status = json!({"capacity": resources, "allocatable": resources, "conditions": [ready]});
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "status": status}).to_string()
}

/// Waits for the node lifecycle controller to remove the not-ready taint from the new nodes. After
/// `TAINT_TIMEOUT`, removes the remaining taints directly.
async fn untaint(endpoint: &Endpoint) -> Result<()> {
    let mut connection = Connection::open(endpoint).await?;
    let start = Instant::now();
    let tainted = loop {
        let mut nodes = connection.list(NODES).await?.items;
        nodes.retain(|node| {
            node.metadata.name.starts_with(NAME_PREFIX) && !node.spec.taints.is_empty()
        });
        if nodes.is_empty() || start.elapsed() > TAINT_TIMEOUT {
            break nodes;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    for node in tainted {
        let path = format!("{NODES}/{}", node.metadata.name);
        let body = json!({"spec": {"taints": null}}).to_string();
        connection.call(Method::PATCH, &path, body).await?;
    }
    Ok(())
}
