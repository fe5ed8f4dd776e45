//! Lists a Service's ready endpoints, and connects to pods. A Caravel node tunnels the connection
//! to its pod, so the server needs no route to the pod network. A node that runs Kubernetes' own
//! kubelet (a *stock kubelet*) cannot do that, so the server dials its pods directly.

use crate::connection::body::{BoxError, empty};
use crate::outbound::kubelet;
use crate::outbound::nodes::{Nodes, is_stock_kubelet};
use caravel_api::ObjectName;
use caravel_codec::tape::{Node, Tape};
use caravel_pod::status::is_terminal_phase;
use caravel_store::{Index, Snapshot};
use http::Request;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use rand::seq::SliceRandom;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The timeout for dialling a pod directly. It is shorter than the 4 s that a webhook call allows
/// for one endpoint. The user therefore sees this module's error, which explains the missing route,
/// and not a generic timeout.
const DIRECT_TIMEOUT: Duration = Duration::from_secs(3);

type Stream = Box<dyn caravel_http::Stream>;

static OF_SERVICE: Index<EndpointSlice> = Index::of_meta(|meta| {
    Vec::from_iter(meta.labels.get(caravel_net::SERVICE_NAME_LABEL).cloned())
});

/// The pods that have not terminated, by their addresses.
static PODS_BY_IP: Index<Pod> = Index::of_entry(|pod| {
    // A `Tape` reads single fields of the JSON without decoding the whole pod.
    let tape = Tape::new(&pod.json);
    let Some(status) = tape.as_ref().and_then(|tape| tape.root().get("status")) else {
        return Vec::new();
    };
    let phase = status.get("phase").and_then(Node::string);
    if phase.is_some_and(is_terminal_phase) {
        return Vec::new();
    }
    let listed = status.get("podIPs").into_iter().flat_map(Node::children);
    let ips = listed.filter_map(|item| item.get("ip")?.string()?.parse::<IpAddr>().ok());
    ips.map(|ip| ip.to_canonical().to_string()).collect()
});

pub(crate) struct Address {
    pub host_port: String,
    /// The node of the endpoint's pod. `None` for an address that is not a pod of this cluster.
    pub node: Option<String>,
}

/// The ready endpoints of the Service port named `port`, in random order.
pub(crate) fn endpoints(snapshot: &Snapshot, service: &ObjectName, port: &str) -> Vec<Address> {
    let slices = snapshot.lookup(&OF_SERVICE, Some(&service.namespace), &service.name);
    let mut found = Vec::new();
    for slice in slices.filter_map(|slice| slice.decode::<EndpointSlice>().ok()) {
        let number = slice
            .ports
            .iter()
            .flatten()
            .find(|slice_port| slice_port.name.as_deref().unwrap_or_default() == port)
            .and_then(|slice_port| slice_port.port);
        let Some(number) = number else { continue };
        let ready = slice.endpoints.iter().flatten().filter(|endpoint| {
            endpoint
                .conditions
                .as_ref()
                .and_then(|conditions| conditions.ready)
                != Some(false)
        });
        found.extend(ready.filter_map(|endpoint| {
            Some(Address {
                host_port: caravel_net::host_port(endpoint.addresses.first()?, number),
                node: endpoint.node_name.clone(),
            })
        }));
    }
    found.shuffle(&mut caravel_host::random::rng());
    found
}

/// Opens a TCP connection to a pod of `node`.
pub(crate) async fn connect(
    nodes: &Nodes,
    node: &str,
    host_port: &str,
) -> Result<Stream, BoxError> {
    if is_stock_kubelet(&nodes.store.snapshot(), node) {
        Box::pin(connect_directly(nodes, node, host_port.parse()?)).await
    } else {
        connect_through_node(nodes, node, host_port).await
    }
}

/// Connects with HTTP CONNECT. The node connects only to the addresses of its own pods.
async fn connect_through_node(
    nodes: &Nodes,
    node: &str,
    host_port: &str,
) -> Result<Stream, BoxError> {
    let request = Request::connect(host_port)
        .header("host", host_port)
        .body(empty())?;
    let endpoint = nodes.address(node)?;
    let response = kubelet::send(&nodes.dialer, &endpoint, request).await?;
    let status = response.status();
    if !status.is_success() {
        return Err(format!("node {node} did not reach {host_port}: {status}").into());
    }
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
}

/// Dials a pod of a stock kubelet. A node itself reports its own address and the addresses of its
/// pods, so a malicious node could make the server connect to any host. To prevent that, the
/// address must meet one of two conditions:
///
/// - It is in the cluster's pod CIDR, and no pod of another node has it.
/// - It is the node's own address, as for a `hostNetwork` pod. The server checks this by connecting
///   to the kubelet port at that address, which must present the node's certificate.
async fn connect_directly(nodes: &Nodes, node: &str, to: SocketAddr) -> Result<Stream, BoxError> {
    let ip = to.ip();
    if nodes.cluster_cidr.is_some_and(|range| range.contains(ip)) {
        // The lookup runs as blocking work, because the first lookup builds the index of all pods.
        let is_taken = caravel_host::blocking(|| {
            let snapshot = nodes.store.snapshot();
            let mut pods = snapshot.lookup(&PODS_BY_IP, None, &ip.to_canonical().to_string());
            pods.any(|pod| pod.meta.node.as_deref() != Some(node))
        });
        if is_taken {
            return Err(
                format!("node {node} reports {ip}, which a pod of another node has").into(),
            );
        }
    } else {
        let node_address = nodes.address(node)?;
        let is_node_address = node_address.host.parse() == Ok(ip) && {
            let connection = kubelet::connect(&nodes.dialer, &node_address).await;
            let connection = connection.map_err(|error| nodes.unreachable(node, &error))?;
            // The certificate must name the node. A connection through the node's tunnel would
            // prove nothing about the address.
            connection.names_node && !connection.is_tunnelled
        };
        if !is_node_address {
            return Err(format!(
                "node {node} is a stock kubelet, and {ip} is neither its address nor in cluster-cidr: give its CNI plugin that range"
            )
            .into());
        }
    }
    let why = match tokio::time::timeout(DIRECT_TIMEOUT, caravel_host::net::connect(to)).await {
        Ok(Ok(stream)) => {
            stream.set_nodelay(true)?;
            return Ok(Box::new(stream));
        }
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            return Err(format!("dial tcp {to}: {error}").into());
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => "i/o timeout".to_owned(),
    };
    Err(format!(
        "dial tcp {to}: {why}. Node {node} is a stock kubelet, so each server needs a route to its pods: \
         make the servers nodes too (`caravel up`), add the routes, or run the pod on a Caravel node"
    )
    .into())
}
