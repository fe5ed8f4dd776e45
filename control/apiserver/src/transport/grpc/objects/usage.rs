//! The CPU and memory usage of pods and nodes over gRPC: `metrics.k8s.io`, with numbers in place of quantities.

use crate::request::offload;
use crate::transport::grpc::call::{Call, decode};
use crate::transport::grpc::url::{Url, resource};
use caravel_api::Quantity;
use caravel_rpc::cluster::v1::{
    ContainerMetrics, ListNodeMetricsRequest, ListNodeMetricsResponse, ListPodMetricsRequest,
    ListPodMetricsResponse, NodeMetrics, PodMetrics, Usage,
};
use serde::Deserialize;
use tonic::Status;

/// One type that decodes a PodMetrics, one of its containers, a NodeMetrics, or a list of either
/// kind.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Sample {
    metadata: Metadata,
    name: String,
    timestamp: Option<String>,
    usage: Quantities,
    containers: Option<Vec<Sample>>,
    items: Option<Vec<Sample>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    namespace: String,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Quantities {
    cpu: String,
    memory: String,
}

impl Quantities {
    fn numbers(&self) -> Option<Usage> {
        Some(Usage {
            cpu_nanocores: Quantity::parse(&self.cpu).ok()?.nanos().try_into().ok()?,
            memory_bytes: Quantity::parse(&self.memory)
                .ok()?
                .value()
                .try_into()
                .ok()?,
        })
    }
}

/// Gets the metrics of the named object, or lists them if `name` is empty.
async fn fetch_samples(
    call: &Call,
    (plural, namespace, name): (&str, &str, &str),
    selector: &str,
) -> Result<Vec<Sample>, Status> {
    if !name.is_empty() && !selector.is_empty() {
        return Err(Status::invalid_argument(
            "only one of name and label_selector can be given",
        ));
    }
    let resource = resource("metrics.k8s.io", "v1beta1", plural);
    let url = match name {
        "" => Url::collection(Some(&resource), namespace)?,
        name => Url::object(Some(&resource), namespace, name, "")?,
    };
    let url = url.query(&[("labelSelector", selector)])?;
    let json = call.get(url).await?;
    // Decoding a large list must not block the other tasks of this async worker.
    offload::reserve(json.len()).await;
    let sample: Sample = decode(&json)?;
    Ok(match name {
        "" => sample.items.unwrap_or_default(),
        _ => vec![sample],
    })
}

pub(super) async fn pods(
    call: &Call,
    request: ListPodMetricsRequest,
) -> Result<ListPodMetricsResponse, Status> {
    let container = |container: Sample| ContainerMetrics {
        usage: container.usage.numbers(),
        name: container.name,
    };
    let pod = |pod: Sample| PodMetrics {
        namespace: pod.metadata.namespace,
        name: pod.metadata.name,
        timestamp: pod.timestamp.unwrap_or_default(),
        containers: pod
            .containers
            .into_iter()
            .flatten()
            .map(container)
            .collect(),
    };
    let target = ("pods", &*request.namespace, &*request.name);
    let samples = fetch_samples(call, target, &request.label_selector).await?;
    let pods = samples.into_iter().map(pod).collect();
    Ok(ListPodMetricsResponse { pods })
}

pub(super) async fn nodes(
    call: &Call,
    request: ListNodeMetricsRequest,
) -> Result<ListNodeMetricsResponse, Status> {
    let node = |node: Sample| NodeMetrics {
        usage: node.usage.numbers(),
        name: node.metadata.name,
        timestamp: node.timestamp.unwrap_or_default(),
    };
    let samples =
        fetch_samples(call, ("nodes", "", &request.name), &request.label_selector).await?;
    let nodes = samples.into_iter().map(node).collect();
    Ok(ListNodeMetricsResponse { nodes })
}
