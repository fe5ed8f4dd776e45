//! Benchmarks the status patches with which kubelets report that pods are starting, and then
//! running. The benchmark needs a namespace without pods.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::clients::Load;
use super::connection::Connection;
use super::namespace::Namespace;
use super::nodes;
use super::requests::{Request, STATUS_WRITES, pod};

const PODS_PER_NODE: usize = 30;
const FIRST_IP: Ipv4Addr = Ipv4Addr::new(10, 64, 0, 1);

pub async fn run(namespace: &Namespace, load: Load) -> Result<Value> {
    // `load.count` is the number of requests, and each pod gets `STATUS_WRITES` of them.
    let count = load.count.div_ceil(STATUS_WRITES);
    nodes::create(namespace, count.div_ceil(PODS_PER_NODE), load).await?;
    let create = |index: usize| {
        let node = nodes::name(namespace.run_id, index / PODS_PER_NODE);
        let json = pod(&format!("p-{index}"), "nodeName", &node);
        Request::create(&namespace.pods, json, load.protocol)
    };
    let creators = Load { count, ..load }
        .prepare_clients(namespace, create)
        .await?;
    creators.send().await?;
    let mut connection = Connection::open(&namespace.endpoint).await?;
    let pods = connection.list(&namespace.pods).await?.items;
    ensure!(
        pods.len() == count,
        "found {} pods, not {count}",
        pods.len()
    );
    namespace.control_plane.wait_for_background_work().await;

    // Every pod gets its first status before any pod gets its second.
    let patch = |index: usize| {
        let metadata = &pods[index % count].metadata;
        let path = format!("{}/{}", namespace.pods, metadata.name);
        let ip = Ipv4Addr::from(u32::from(FIRST_IP) + index as u32).to_string();
        Ok(Request::status(&path, &metadata.uid, &ip, index / count))
    };
    let kubelets = load.prepare_clients(namespace, patch).await?;
    kubelets.measure(namespace).await
}
