//! The benchmarks that create, get and list ConfigMaps of 1 KB. A [`Load`] gives the number of
//! clients and their total number of requests.

use anyhow::Result;
use serde_json::{Value, json};

use super::clients::{Clients, Load};
use super::namespace::Namespace;
use super::requests::Request;

const WARM_UP_REQUESTS: usize = 100;
const LISTED_CONFIG_MAPS: usize = 500;

pub fn name(run_id: i64, index: usize) -> String {
    format!("c-{run_id}-{index}")
}

/// Prepares clients that create `load.count` ConfigMaps, whose names are numbered from `first`.
pub async fn writers(namespace: &Namespace, load: Load, first: usize) -> Result<Clients> {
    let run_id = namespace.run_id;
    let request = |index: usize| {
        let metadata = json!({"name": name(run_id, first + index), "creationTimestamp": null, "labels": {"run": run_id.to_string()}});
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"payload": "x".repeat(1024)}});
        Request::create(&namespace.config_maps, object.to_string(), load.protocol)
    };
    load.prepare_clients(namespace, request).await
}

pub async fn create(namespace: &Namespace, load: Load) -> Result<Value> {
    let warm_up = Load {
        count: WARM_UP_REQUESTS,
        ..load
    };
    writers(namespace, warm_up, 0).await?.send().await?;
    let clients = writers(namespace, load, WARM_UP_REQUESTS).await?;
    clients.measure(namespace).await
}

pub async fn get(namespace: &Namespace, load: Load) -> Result<Value> {
    let one = Load { count: 1, ..load };
    writers(namespace, one, 0).await?.send().await?;
    let path = format!("{}/{}", namespace.config_maps, name(namespace.run_id, 0));
    let clients = load
        .prepare_clients(namespace, |_| Ok(Request::get(&path)))
        .await?;
    clients.measure(namespace).await
}

pub async fn list(namespace: &Namespace, load: Load) -> Result<Value> {
    let listed = Load {
        count: LISTED_CONFIG_MAPS,
        ..load
    };
    writers(namespace, listed, 0).await?.send().await?;
    let request = |_| Ok(Request::get(&namespace.config_maps));
    let clients = load.prepare_clients(namespace, request).await?;
    clients.measure(namespace).await
}
