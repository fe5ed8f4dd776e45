//! Connects to pods from a server that has no route to the pod network. It lists a Service's ready
//! endpoints, and tunnels a connection through an endpoint's node.

use crate::connection::body::{BoxError, empty};
use crate::outbound::kubelet;
use crate::outbound::nodes::Nodes;
use caravel_api::ObjectName;
use caravel_store::{Index, Snapshot};
use http::Request;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use rand::seq::SliceRandom;

static OF_SERVICE: Index<EndpointSlice> = Index::of_meta(|meta| {
    Vec::from_iter(meta.labels.get(caravel_net::SERVICE_NAME_LABEL).cloned())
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
        let ready = slice.endpoints.iter().flatten().filter(|endpoint| {
            endpoint
                .conditions
                .as_ref()
                .and_then(|conditions| conditions.ready)
                != Some(false)
        });
        found.extend(ready.filter_map(|endpoint| {
            Some(Address {
                host_port: caravel_net::host_port(endpoint.addresses.first()?, number?),
                node: endpoint.node_name.clone(),
            })
        }));
    }
    found.shuffle(&mut caravel_host::random::rng());
    found
}

/// Opens a TCP connection through the node, with HTTP CONNECT. The node connects only to the
/// addresses of its own pods.
pub(crate) async fn through(
    nodes: &Nodes,
    node: &str,
    host_port: &str,
) -> Result<TokioIo<Upgraded>, BoxError> {
    let request = Request::connect(host_port)
        .header("host", host_port)
        .body(empty())?;
    let endpoint = nodes.address(node)?;
    let response = kubelet::send(&nodes.dialer, &endpoint, request).await?;
    let status = response.status();
    if !status.is_success() {
        return Err(format!("node {node} did not reach {host_port}: {status}").into());
    }
    Ok(TokioIo::new(hyper::upgrade::on(response).await?))
}
