//! One simulated node: it joins, registers, renews its Lease, reports its status and opens the same
//! watches as a real node.
//!
//! The *feed* is the stream through which a node receives Services, EndpointSlices and Nodes.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::{Context as _, Result};
use caravel_auth::certificate::signing_request;
use caravel_auth::join::JoinToken;
use caravel_client::JoinTarget;
use caravel_host::DedicatedThread;
use caravel_rpc::cluster::v1::SignNodeRequest;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::{self, Client, MERGE_PATCH, STRATEGIC_MERGE_PATCH, Target};
use super::stats::{Class, STATS};
use super::{pods, watches};
use crate::simulated::ZONE;

const ZONES: usize = 10;
/// The index of the only node that decodes the feed, because one machine is too slow to decode it
/// for all nodes. This node is not in zone 0, whose failure the benchmark simulates.
const DECODING_NODE: usize = 1;
/// A server with two cores accepts 16,384 connections, and a real node has seven. Above this many
/// nodes, each has only three (kubelet, Lease and DNS), and does not probe `/readyz`.
pub const MAX_NODES_WITH_ALL_CONNECTIONS: usize = 2_300;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const STATUS_INTERVAL: Duration = Duration::from_secs(300);

/// The state that all simulated nodes share.
pub struct Cluster {
    pub server: SocketAddr,
    pub token: JoinToken,
    pub nodes: usize,
    /// A node needs one of these permits to open the feed and its other watches. Until then, it
    /// watches only its pods.
    pub watch_permits: Semaphore,
    /// The thread that renews the Leases, so that watches cannot delay a renewal, as on a real
    /// node.
    pub leases: DedicatedThread,
}

/// A running simulated node. Dropping it closes its connections.
pub struct Node {
    pub name: String,
    pub zone: usize,
    /// The last revision that the node has received from the feed.
    pub revision: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

/// Starts a simulated node, and returns once it is registered.
pub async fn start(cluster: Arc<Cluster>, index: usize) -> Result<Node> {
    let name = format!("node-{index}");
    let target = join(&cluster, &name, index).await?;
    // Each `Client` is a separate connection. `agent` is the kubelet's, and registers the node.
    let agent = Client::new(&target);
    let node = json!({"apiVersion": "v1", "kind": "Node", "status": status(), "metadata": {"name": name, "labels": {
        "kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64", ZONE: format!("zone-{}", index % ZONES)}}});
    agent.post("/api/v1/nodes", &node).await?;
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}, "spec": renewal(&name)});
    agent.post(LEASES, &lease).await?;
    let subnet = subnet(&agent, &name).await?;

    let shares_connections = cluster.nodes > MAX_NODES_WITH_ALL_CONNECTIONS;
    let kube = agent.to_kube_client();
    // `bound_pods` watches the node's pods, and `pods::run` reports each of them as running.
    let (pod_sender, pod_events) = mpsc::channel(256);
    let mut tasks = JoinSet::new();
    tasks.spawn(watches::bound_pods(name.clone(), kube.clone(), pod_sender));
    // Spread the nodes' periodic writes over time, as in a real cluster. `offset` is a fraction of
    // each interval.
    let offset = index as f64 / cluster.nodes as f64;
    let renewals = renew_lease(Client::new(&target), name.clone(), offset);
    tasks.spawn_on(renewals, cluster.leases.handle());
    tasks.spawn(report_status(agent.clone(), name.clone(), offset));
    if !shares_connections {
        tasks.spawn(probe(Client::new(&target)));
    }
    tasks.spawn(pods::run(agent, subnet, pod_events));
    let revision = Arc::<AtomicU64>::default();
    let feed = watches::feed(kube.clone(), revision.clone(), index == DECODING_NODE);
    let node_name = name.clone();
    // The feed and the remaining watches start only once the node has a permit.
    tasks.spawn(async move {
        if let Ok(permit) = cluster.watch_permits.acquire().await {
            permit.forget();
            let _watches = watches::open(&node_name, kube, &target, shares_connections).await;
            feed.await;
        }
    });
    Ok(Node {
        name,
        zone: index % ZONES,
        revision,
        _tasks: tasks,
    })
}

/// Gets the node's certificate with the join token, and returns the settings for its connections.
async fn join(cluster: &Cluster, name: &str, index: usize) -> Result<Target> {
    let (key, csr) = signing_request(name)?;
    let target = JoinTarget {
        servers: vec![format!("https://{}", cluster.server)],
        ca_hash: cluster.token.ca_hash.clone(),
        ..JoinTarget::default()
    };
    let request = SignNodeRequest {
        token_id: cluster.token.id.clone(),
        token_secret: cluster.token.secret.clone(),
        node_name: name.to_owned(),
        client_csr: csr.clone(),
        server_csr: csr,
        ..SignNodeRequest::default()
    };
    let signed = Box::pin(caravel_client::join(&target, request)).await?;
    Ok(Target {
        server: cluster.server,
        // Each node connects from its own loopback address.
        source: Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 1, 0, 1)) + index as u32),
        tls: client::tls(&signed.ca_certificates, &signed.client_certificate, &key)?,
    })
}

/// Waits until the node has a pod CIDR, and returns its first address.
async fn subnet(client: &Client, name: &str) -> Result<Ipv4Addr> {
    loop {
        let node = client.get(&format!("/api/v1/nodes/{name}")).await?;
        if let Some(cidr) = node["spec"]["podCIDR"].as_str() {
            return Ok(cidr
                .strip_suffix("/24")
                .context("the pod CIDR is not a /24")?
                .parse()?);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

async fn renew_lease(client: Arc<Client>, name: String, offset: f64) {
    let path = format!("{LEASES}/{name}");
    sleep(RENEWAL_INTERVAL.mul_f64(offset)).await;
    loop {
        let patch = json!({"spec": renewal(&name)});
        drop(
            client
                .call(Class::Lease, "PATCH", &path, MERGE_PATCH, Some(&patch))
                .await,
        );
        sleep(RENEWAL_INTERVAL).await;
    }
}

async fn probe(client: Arc<Client>) {
    loop {
        let has_failed = client.probe().await.is_err();
        STATS.retries.add(usize::from(has_failed));
        sleep(PROBE_INTERVAL).await;
    }
}

async fn report_status(client: Arc<Client>, name: String, offset: f64) {
    let path = format!("/api/v1/nodes/{name}/status");
    sleep(STATUS_INTERVAL.mul_f64(offset)).await;
    loop {
        let patch = json!({"status": status()});
        drop(
            client
                .call(
                    Class::Other,
                    "PATCH",
                    &path,
                    STRATEGIC_MERGE_PATCH,
                    Some(&patch),
                )
                .await,
        );
        sleep(STATUS_INTERVAL).await;
    }
}

fn renewal(name: &str) -> Value {
    json!({"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": format!("{:.6}", Timestamp::now())})
}

/// Builds a node's status. It has no address, so that the server does not connect to the node.
fn status() -> Value {
    let now = format!("{:.0}", Timestamp::now());
    let resources =
        json!({"cpu": "8", "memory": "32Gi", "ephemeral-storage": "100Gi", "pods": "110"});
    let conditions = [("MemoryPressure", "False"), ("DiskPressure", "False"), ("PIDPressure", "False"), ("Ready", "True")].map(
        |(kind, status)| json!({"type": kind, "status": status, "reason": "Simulated", "lastHeartbeatTime": now, "lastTransitionTime": "2020-01-01T00:00:00Z"}));
    let info = json!({"machineID": "0", "systemUUID": "0", "bootID": "0", "kernelVersion": "6.1.0", "osImage": "Simulated", "architecture": "amd64",
        "operatingSystem": "linux", "containerRuntimeVersion": "simulated://1", "kubeletVersion": "v1.36.0", "kubeProxyVersion": ""});
    json!({"nodeInfo": info, "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}, "capacity": resources, "allocatable": resources, "conditions": conditions})
}
