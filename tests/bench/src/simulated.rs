//! An API client for the benchmarks that use simulated nodes. A simulated node is only a Node
//! object, with no daemon behind it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{AsyncBufReadExt as _, Stream, StreamExt as _, TryStreamExt as _, stream};
use http::Request;
use serde::Deserialize;
use serde_json::{Value, json};

pub const PODS: &str = "/api/v1/namespaces/default/pods";
pub const ZONE: &str = "topology.kubernetes.io/zone";
const CONCURRENT_REQUESTS: usize = 16;

#[derive(Clone)]
pub struct Api {
    client: kube::Client,
}

#[derive(Deserialize)]
struct Event {
    r#type: String,
    object: Object,
}

#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
}

impl Api {
    pub async fn connect(kubeconfig: &Path) -> Result<Api> {
        let client =
            caravel_client::connect::from_kubeconfig(&std::fs::read_to_string(kubeconfig)?).await?;
        Ok(Api { client })
    }

    /// Sends a request. A failure is returned and aborts the benchmark, so that a reported result
    /// never includes failed requests.
    pub async fn send(&self, method: &str, path: &str, body: Option<Value>) -> Result<String> {
        let format = if method == "PATCH" {
            "application/strategic-merge-patch+json"
        } else {
            "application/json"
        };
        let body = body
            .map(|body| body.to_string().into_bytes())
            .unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", format)
            .body(body)?;
        let response = self.client.request_text(request).await;
        response.with_context(|| format!("{method} {path}"))
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.send("GET", path, None).await?)?)
    }

    /// Creates `count` objects concurrently. `object` builds each one from its index.
    pub async fn create(
        &self,
        path: &str,
        count: usize,
        object: impl Fn(usize) -> Value,
    ) -> Result<()> {
        let requests =
            stream::iter(0..count).map(|index| self.send("POST", path, Some(object(index))));
        requests
            .buffer_unordered(CONCURRENT_REQUESTS)
            .map_ok(drop)
            .try_collect()
            .await
    }

    /// Polls a list until `predicate` is true for all its items.
    pub async fn until_all(&self, path: &str, predicate: impl Fn(&Value) -> bool) -> Result<()> {
        while !self.get(path).await?["items"]
            .as_array()
            .context("no list")?
            .iter()
            .all(&predicate)
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    pub async fn revision(&self) -> Result<u64> {
        let list = self.get("/api/v1/namespaces?limit=1").await?;
        Ok(list["metadata"]["resourceVersion"]
            .as_str()
            .unwrap_or_default()
            .parse()?)
    }

    /// Starts a watch that yields the name of each pod when the pod is bound to a node.
    pub async fn watch_bound_pod_names(
        &self,
    ) -> Result<impl Stream<Item = Result<String>> + use<>> {
        let path = format!(
            "{PODS}?watch=true&fieldSelector=spec.nodeName!%3D&resourceVersion={}",
            self.revision().await?
        );
        let lines = self
            .client
            .request_stream(Request::get(path).body(Vec::new())?)
            .await?
            .lines();
        let names = lines.err_into().try_filter_map(|line| async move {
            let event: Event = serde_json::from_str(&line)?;
            anyhow::ensure!(event.r#type != "ERROR", "watch: {line}");
            Ok((event.r#type == "ADDED").then_some(event.object.metadata.name))
        });
        Ok(names.chain(stream::iter([Err(anyhow::anyhow!(
            "the watch of pods ended"
        ))])))
    }

    /// Creates Ready nodes with four cores each, spread over ten zones, and waits until each has a
    /// pod CIDR and no taints. The nodes have no address, so nothing connects to them.
    pub async fn add_nodes(&self, count: usize) -> Result<()> {
        let node = |index| {
            let (name, now) = (
                format!("node-{index}"),
                format!("{:.0}", jiff::Timestamp::now()),
            );
            let resources = json!({"cpu": "4", "memory": "32Gi", "pods": "110"});
            json!({"apiVersion": "v1", "kind": "Node",
                "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, ZONE: format!("zone-{}", index % 10)}},
                "status": {"capacity": resources, "allocatable": resources,
                    "conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": now, "lastTransitionTime": now}]}})
        };
        self.create("/api/v1/nodes", count, node).await?;
        self.until_all("/api/v1/nodes", |node| {
            node["spec"]["taints"][0].is_null() && node["spec"]["podCIDR"].is_string()
        })
        .await
    }
}

pub fn pod_spec(cpu: &str) -> Value {
    json!({"terminationGracePeriodSeconds": 0,
        "containers": [{"name": "main", "image": "pause", "resources": {"requests": {"cpu": cpu, "memory": "100Mi"}}}]})
}
