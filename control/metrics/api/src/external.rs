//! `external.metrics.k8s.io`: metrics that describe no object of the cluster, such as the length of
//! a queue. Upstream: prometheus-adapter's pkg/external-provider.
//!
//! The *adapter* does the work of prometheus-adapter. Its metric registry lists the available
//! metrics, each with a rule that builds a PromQL query.

use crate::values::{failed, no_number, not_found, quantity, registry, timestamp};
use async_trait::async_trait;
use caravel_adapter::Adapter;
use caravel_adapter::promql::{Labels, Sample, Value};
use caravel_api::ApiError;
use caravel_apiserver::{ApiResource, ComputedApi, ComputedRequest, ComputedResponse, Item};
use caravel_gather::Progress;
use serde::Serialize;
use std::sync::Arc;

const KIND: &str = "ExternalMetricValueList";

/// Serves the API group by querying the adapter.
pub struct ExternalMetrics {
    pub adapter: Arc<Adapter>,
    /// Reports whether the nodes have been scraped since this server became the leader.
    pub progress: Arc<Progress>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ExternalMetricValue<'a> {
    metric_name: &'a str,
    metric_labels: &'a Labels,
    timestamp: String,
    value: String,
}

#[async_trait]
impl ComputedApi for ExternalMetrics {
    fn group(&self) -> &'static str {
        "external.metrics.k8s.io"
    }

    fn versions(&self) -> &'static [&'static str] {
        &["v1beta1"]
    }

    fn resources(&self, _: &str) -> Vec<ApiResource> {
        let Ok(available) = self.adapter.registry() else {
            return Vec::new();
        };
        let api_resource = |name: String| ApiResource {
            name: name.into(),
            singular_name: "",
            namespaced: true,
            kind: KIND,
            verbs: &["get"],
        };
        available.all_external().map(api_resource).collect()
    }

    fn resources_are_fixed(&self) -> bool {
        false
    }

    async fn answer(&self, request: &ComputedRequest<'_>) -> Result<ComputedResponse, ApiError> {
        let (metric, namespace) = (request.resource, request.namespace);
        if namespace.is_empty() || !request.name.is_empty() {
            return Err(ApiError::no_such_resource());
        }
        let selector = request.labels("labelSelector")?;
        let available = registry(&self.adapter, &self.progress)?;
        let scope = format!("namespace {namespace}");
        let entry = available
            .external(namespace, metric)
            .ok_or_else(|| not_found(metric, &scope))?;
        let query = entry
            .rule
            .external_metric_query(&entry.series, namespace, &selector);
        let query = query.map_err(|error| ApiError::bad_request(error.to_string()))?;
        let outcome = self.adapter.query(namespace, &query).await;
        let samples = into_samples(outcome.map_err(|error| failed(&error))?);
        let items = samples.iter().map(|sample| {
            // One unusable sample fails the request. Clients add the samples up, and would get a
            // wrong sum if one were omitted.
            let value =
                quantity(sample.value).ok_or_else(|| no_number(metric, &scope, sample.value))?;
            let item = ExternalMetricValue {
                metric_name: metric,
                metric_labels: &sample.labels,
                timestamp: timestamp(sample),
                value,
            };
            // The item has no cells for a Table.
            Item::new(&item, Vec::new())
        });
        Ok(ComputedResponse::list(
            KIND,
            items.collect::<Result<_, _>>()?,
        ))
    }
}

/// Returns the samples of a query's result. A plain number becomes one sample without labels.
fn into_samples(result: Value) -> Vec<Sample> {
    match result {
        Value::Vector(samples) => samples,
        Value::Number(value) => vec![Sample {
            labels: Labels::new(),
            value,
            age_ms: 0,
        }],
    }
}
