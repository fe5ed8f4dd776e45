//! Injects two failures into the large-cluster benchmark: the loss of a zone, and a restart of the
//! server. It measures the time until every simulated node is *current* again, which means that the
//! node has received the latest Services and EndpointSlices and watches its pods. The results are
//! stored in `figures`, in seconds.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use caravel_client::Api;
use futures::StreamExt as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, Event};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::client::{Client, JSON};
use super::node::Node;
use super::stats::{Class, STATS};
use super::watches;

const FAILING_ZONE: usize = 0;

pub async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn seconds_since(start: Instant) -> Value {
    json!((start.elapsed().as_secs_f64() * 10.0).round() / 10.0)
}

/// Creates a Service as a marker, and returns its revision. A node that has reached this revision
/// has all earlier changes.
pub async fn create_marker_service(admin: &Client) -> Result<u64> {
    let path = "/api/v1/namespaces/default/services";
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"generateName": "marker-"}, "spec": {"ports": [{"port": 80}]}});
    let created = admin.call(Class::Other, "POST", path, JSON, Some(&service));
    let created: Value = serde_json::from_slice(&created.await?)?;
    let version = created["metadata"]["resourceVersion"].as_str();
    Ok(version.context("no resourceVersion")?.parse()?)
}

/// Waits until every node has received the changes up to `revision`, and watches its pods.
pub async fn until_current(nodes: &[Node], revision: u64) {
    let has_revision = |node: &Node| node.revision.load(Relaxed) >= revision;
    until(|| nodes.iter().all(has_revision)).await;
    until(|| STATS.pod_watches.get() >= nodes.len()).await;
}

/// Stops a zone's nodes. `detected_s` is the time until the first of their endpoints stops being
/// ready, which is mostly the nodes' grace period. The other figures count from that moment.
pub async fn fail_zone(
    admin: &Arc<Client>,
    nodes: &mut Vec<Node>,
    figures: &mut Value,
) -> Result<()> {
    let start = Instant::now();
    // Dropping a simulated node stops it. Only the names are kept.
    let failed = nodes.extract_if(.., |node| node.zone == FAILING_ZONE);
    let failed: HashSet<String> = failed.map(|node| node.name).collect();
    let slices = Api::<EndpointSlice>::all(admin.to_kube_client()).watcher(Config::default());
    let mut slices = slices.default_backoff().boxed();
    // For each EndpointSlice's UID, the number of its endpoints that are still ready on a failed
    // node. Slices without such endpoints have no entry.
    let mut stale_endpoints = HashMap::new();
    let mut is_listed = false;
    let mut detected = None;
    // Follow the slices until the initial list is complete and no stale endpoint is left.
    while !is_listed || !stale_endpoints.is_empty() {
        let (stale_now, slice) = match slices.next().await.context("the watch ended")? {
            Ok(Event::Apply(slice) | Event::InitApply(slice)) => (ready_on(&slice, &failed), slice),
            Ok(Event::Delete(slice)) => (0, slice),
            other => {
                is_listed |= matches!(other, Ok(Event::InitDone));
                continue;
            }
        };
        let stale_before = match stale_now {
            0 => stale_endpoints.remove(&slice.metadata.uid),
            _ => stale_endpoints.insert(slice.metadata.uid, stale_now),
        };
        let has_fallen = stale_before.is_some_and(|before| before > stale_now);
        if detected.is_none() && has_fallen {
            detected = Some(Instant::now());
            figures["detected_s"] = seconds_since(start);
        }
    }
    let detected = detected.context("the zone had no ready endpoints")?;
    figures["endpoints_s"] = seconds_since(detected);
    until_current(nodes, create_marker_service(admin).await?).await;
    figures["current_s"] = seconds_since(detected);
    Ok(())
}

/// Counts the slice's ready endpoints on `nodes`. An unset condition counts as ready.
fn ready_on(slice: &EndpointSlice, nodes: &HashSet<String>) -> usize {
    let endpoints = slice.endpoints.iter().flatten();
    endpoints
        .filter(|endpoint| {
            endpoint
                .conditions
                .as_ref()
                .and_then(|conditions| conditions.ready)
                != Some(false)
        })
        .filter_map(|endpoint| nodes.get(endpoint.node_name.as_ref()?))
        .count()
}

/// Kills the server, and runs `command` when it has exited.
pub async fn restart(server: u32, command: &[String]) -> Result<Child> {
    let (program, arguments) = command.split_first().context("no command")?;
    kill(Pid::from_raw(server.try_into()?), Signal::SIGKILL)?;
    until(|| !Path::new(&format!("/proc/{server}")).exists()).await;
    let child = Command::new(program)
        .args(arguments)
        .kill_on_drop(true)
        .spawn();
    child.with_context(|| format!("running {program}"))
}

/// Measures the recovery after the server's restart. The figures count from `killed`.
pub async fn recover(
    admin: &Client,
    nodes: &[Node],
    killed: Instant,
    figures: &mut Value,
) -> Result<()> {
    let revision = loop {
        match create_marker_service(admin).await {
            Ok(revision) => break revision,
            Err(_) => tokio::time::sleep(super::client::RETRY_DELAY).await,
        }
    };
    figures["first_write_s"] = seconds_since(killed);
    until_current(nodes, revision).await;
    figures["current_s"] = seconds_since(killed);
    until(|| STATS.watches.get() >= nodes.len() * watches::STREAMS_PER_NODE).await;
    figures["all_watches_s"] = seconds_since(killed);
    Ok(())
}
