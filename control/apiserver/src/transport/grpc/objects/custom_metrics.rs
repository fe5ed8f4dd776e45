//! The gRPC calls that read custom and external metrics. Each call is translated into a GET of the
//! metrics API. Each value is returned both as a Kubernetes quantity and as a number.

use crate::request::offload;
use crate::transport::grpc::call::{Call, decode};
use crate::transport::grpc::status::invalid;
use crate::transport::grpc::url::{Url, resource};
use caravel_api::Quantity;
use caravel_rpc::cluster::v1::{
    ListCustomMetricsRequest, ListExternalMetricsRequest, ListMetricValuesResponse, MetricValue,
};
use serde::Deserialize;
use std::collections::HashMap;
use tonic::Status;

#[derive(Deserialize)]
struct List {
    items: Option<Vec<Item>>,
}

/// A MetricValue or an ExternalMetricValue.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Item {
    described_object: Reference,
    metric_labels: Option<HashMap<String, String>>,
    value: String,
    timestamp: Option<String>,
    #[serde(alias = "window")]
    window_seconds: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    kind: String,
    namespace: String,
    name: String,
}

pub(super) async fn custom(
    call: &Call,
    request: ListCustomMetricsRequest,
) -> Result<ListMetricValuesResponse, Status> {
    if !request.name.is_empty() && !request.label_selector.is_empty() {
        return Err(invalid("label_selector", "must be empty with a name"));
    }
    // The version `v1beta1` is used because every metrics adapter serves it.
    let custom_metrics_resource =
        |plural: &str| resource("custom.metrics.k8s.io", "v1beta1", plural);
    let url = match (&*request.resource, &*request.name) {
        ("", _) => return Err(invalid("resource", "required")),
        ("namespaces", "") => return Err(invalid("name", "required for a namespace's metric")),
        // A namespace's own metric is at `namespaces/NAME/metrics/METRIC`.
        ("namespaces", namespace) => {
            Url::collection(Some(&custom_metrics_resource("metrics")), namespace)?
        }
        (plural, name) => {
            let name = if name.is_empty() { "*" } else { name };
            let no_subresource = "";
            Url::object(
                Some(&custom_metrics_resource(plural)),
                &request.namespace,
                name,
                no_subresource,
            )?
        }
    };
    // `segment` appends a value to the path. Its first argument names the field in errors.
    let url = url.segment("metric", &request.metric)?.query(&[
        ("labelSelector", &request.label_selector),
        ("metricLabelSelector", &request.metric_label_selector),
    ])?;
    get_values(call, url, &request.metric).await
}

pub(super) async fn external(
    call: &Call,
    request: ListExternalMetricsRequest,
) -> Result<ListMetricValuesResponse, Status> {
    let url = Url::fixed("/apis/external.metrics.k8s.io/v1beta1/namespaces")
        .segment("namespace", &request.namespace)?
        .segment("metric", &request.metric)?
        .query(&[("labelSelector", &request.label_selector)])?;
    get_values(call, url, &request.metric).await
}

async fn get_values(
    call: &Call,
    url: Url,
    metric: &str,
) -> Result<ListMetricValuesResponse, Status> {
    let json = call.get(url).await?;
    // If the response is large, move its decoding off the async workers.
    offload::reserve(json.len()).await;
    let list: List = decode(&json)?;
    let mut values = Vec::new();
    for item in list.items.unwrap_or_default() {
        let quantity = Quantity::parse(&item.value)
            .map_err(|error| Status::internal(format!("the metric's value: {error}")))?;
        values.push(MetricValue {
            metric: metric.to_owned(),
            kind: item.described_object.kind,
            namespace: item.described_object.namespace,
            name: item.described_object.name,
            labels: item.metric_labels.unwrap_or_default(),
            value: quantity.nanos() as f64 / 1e9,
            quantity: item.value,
            timestamp: item.timestamp.unwrap_or_default(),
            window_seconds: item.window_seconds,
        });
    }
    Ok(ListMetricValuesResponse { values })
}
