//! Measures how many pods the scheduler binds per second while clients create them. The nodes are
//! Node objects without a kubelet. The benchmark needs a new namespace.

use std::collections::HashSet;
use std::time::Instant;

use anyhow::Result;
use serde_json::{Value, json};

use super::clients::Load;
use super::connection::Connection;
use super::namespace::Namespace;
use super::objects::Object;
use super::watch::Watch;
use super::{nodes, pods};
use crate::figures::per_second;

/// Creates `nodes` Nodes and `load.count` pods. Returns the rate, and the CPU time per pod.
pub async fn run(namespace: &Namespace, nodes: usize, load: Load) -> Result<Value> {
    nodes::create(namespace, nodes, load).await?;
    namespace.control_plane.wait_for_background_work().await;
    let writers = pods::writers(namespace, load, pods::DEFAULT_SCHEDULER).await?;
    let meter = namespace.control_plane.start_cpu_meter()?;
    let start = Instant::now();
    let (end, _) = tokio::try_join!(until_bound(namespace, load.count), writers.send())?;
    namespace.control_plane.wait_for_background_work().await;
    let cpu = meter.per_operation(load.count)?;
    Ok(json!({"per_s": per_second(load.count, end - start), "cpu": cpu}))
}

/// Returns the time at which `count` pods were bound. kube-apiserver closes watches under this
/// load, so this function then lists the pods again, as an informer does.
async fn until_bound(namespace: &Namespace, count: usize) -> Result<Instant> {
    let mut connection = Connection::open(&namespace.endpoint).await?;
    'list: loop {
        let list = connection.list(&namespace.pods).await?;
        let query = format!("resourceVersion={}", list.metadata.resource_version);
        let listed = list.items.into_iter().filter(Object::is_bound);
        let mut bound: HashSet<String> = listed.map(|pod| pod.metadata.name).collect();
        let mut last = Instant::now();
        let mut events = Watch::open(&namespace.endpoint, &namespace.pods, &query).await?;
        while bound.len() < count {
            match events.until(|event| event.object.is_bound()).await {
                Ok((event, arrival)) => {
                    bound.insert(event.object.metadata.name);
                    last = arrival;
                }
                Err(error) => {
                    eprintln!("listing the pods again: {error:#}");
                    continue 'list;
                }
            }
        }
        return Ok(last);
    }
}
