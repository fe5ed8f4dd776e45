//! `custom.metrics.k8s.io`: metrics of pods, Services, namespaces and other objects.
//! Upstream: sigs.k8s.io/custom-metrics-apiserver, and prometheus-adapter's pkg/custom-provider.
//!
//! The *adapter* does the work of prometheus-adapter. Its metric registry lists the available
//! metrics, each with a rule that builds a PromQL query. The adapter evaluates that query over the
//! series that the nodes scrape, or sends it to a Prometheus.

use crate::values::{failed, no_number, not_found, quantity, registry, selector, timestamp};
use async_trait::async_trait;
use caravel_adapter::promql::{Sample, Value};
use caravel_adapter::{Adapter, Entry, resource};
use caravel_api::selector::Selector;
use caravel_api::{ApiError, Catalog, ResourceType};
use caravel_apiserver::{ApiResource, ComputedApi, ComputedRequest, ComputedResponse, Item};
use caravel_gather::Progress;
use caravel_store::Store;
use serde::Serialize;
use std::collections::HashMap;
use std::sync::Arc;

const KIND: &str = "MetricValueList";

/// Serves the API group by querying the adapter.
pub struct CustomMetrics {
    /// The name under which the group is served: [`Self::GROUP`] or [`Self::OLDER`].
    pub group: &'static str,
    pub store: Store,
    pub adapter: Arc<Adapter>,
    /// Tells whether the nodes have been scraped since this server became the leader.
    pub progress: Arc<Progress>,
}

impl CustomMetrics {
    pub const GROUP: &'static str = "custom.metrics.k8s.io";
    /// The group's name in Kubernetes 1.6, which some tutorials still use.
    pub const OLDER: &'static str = "custom-metrics.metrics.k8s.io";
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Reference<'a> {
    kind: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: &'a str,
    name: &'a str,
    api_version: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MetricValueV1Beta1<'a> {
    described_object: Reference<'a>,
    metric_name: &'a str,
    timestamp: String,
    value: String,
    selector: serde_json::Value,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MetricValueV1Beta2<'a> {
    described_object: Reference<'a>,
    metric: Identifier<'a>,
    timestamp: String,
    value: String,
}

#[derive(Serialize)]
struct Identifier<'a> {
    name: &'a str,
    selector: serde_json::Value,
}

/// The parsed path of a custom metrics request. The API server splits the path as it does for any
/// resource, so the metric usually arrives as the subresource:
///
/// ```text
/// path                            resource_type   namespace   name   metric
/// namespaces/shop/pods/web/jobs   Pod             shop        web    jobs
/// nodes/*/jobs                    Node                        *      jobs
/// namespaces/shop/metrics/jobs    Namespace                   shop   jobs
/// ```
struct MetricPath<'a> {
    resource_type: &'a ResourceType,
    /// The objects' namespace, which is empty if they are cluster-scoped.
    namespace: &'a str,
    /// The object's name, or `*` for all objects that the label selector matches.
    name: &'a str,
    metric: &'a str,
}

impl<'a> MetricPath<'a> {
    /// Returns the namespace that the metric belongs to. For a Namespace object, that is its name.
    /// It is empty for other cluster-scoped objects, such as nodes.
    fn tenant(&self) -> &'a str {
        let is_namespace =
            self.resource_type.kind == "Namespace" && self.resource_type.group.is_empty();
        if is_namespace && self.name != "*" {
            self.name
        } else {
            self.namespace
        }
    }

    fn parse(request: &ComputedRequest<'a>, kinds: &'a Catalog) -> Option<Self> {
        let (resource_name, namespace) = (request.resource, request.namespace);
        // Namespaces are described by `namespaces/<name>/metrics/<metric>`.
        if resource_name == "metrics" && !namespace.is_empty() && request.subresource.is_empty() {
            if request.name.is_empty() {
                return None;
            }
            return Some(Self {
                resource_type: resource(kinds, "namespaces")?,
                namespace: "",
                name: namespace,
                metric: request.name,
            });
        }
        let resource_type = resource(kinds, resource_name)?;
        let complete = !request.name.is_empty() && !request.subresource.is_empty();
        let has_namespace = !namespace.is_empty();
        let has_right_scope = resource_type.is_namespaced() == has_namespace;
        (complete && has_right_scope).then_some(Self {
            resource_type,
            namespace,
            name: request.name,
            metric: request.subresource,
        })
    }
}

#[async_trait]
impl ComputedApi for CustomMetrics {
    fn group(&self) -> &'static str {
        self.group
    }

    fn versions(&self) -> &'static [&'static str] {
        &["v1beta1", "v1beta2"]
    }

    fn resources(&self, _: &str) -> Vec<ApiResource> {
        let Ok(registry) = self.adapter.registry() else {
            return Vec::new();
        };
        let api_resource = |(name, namespaced): (&String, &bool)| ApiResource {
            name: name.clone().into(),
            singular_name: "",
            namespaced: *namespaced,
            kind: KIND,
            verbs: &["get"],
        };
        let kinds = self.store.snapshot().catalog();
        registry
            .all_custom(&kinds)
            .iter()
            .map(api_resource)
            .collect()
    }

    fn resources_are_fixed(&self) -> bool {
        false
    }

    /// Finds the metric's rule, lists the requested objects, runs one query for all of them, and
    /// turns each object's sample into an item.
    async fn answer(&self, request: &ComputedRequest<'_>) -> Result<ComputedResponse, ApiError> {
        let kinds = self.store.snapshot().catalog();
        let wanted = MetricPath::parse(request, &kinds).ok_or_else(ApiError::no_such_resource)?;
        let (metric_selector, object_selector) = (
            request.labels("metricLabelSelector")?,
            request.labels("labelSelector")?,
        );
        let registry = registry(&self.adapter, &self.progress)?;
        let resource_name = wanted.resource_type.group_resource();
        // If the metric is missing because a pod runs on upstream's kubelet, the error says so.
        let stock_kubelet_error = || self.stock_kubelet_error(&wanted, &object_selector);
        let missing =
            || stock_kubelet_error().unwrap_or_else(|| not_found(wanted.metric, &resource_name));
        // `entry` has the metric's series and rule.
        let (entry, name_label) = registry
            .custom(&kinds, wanted.resource_type, wanted.tenant(), wanted.metric)
            .ok_or_else(missing)?;
        let names = match wanted.name {
            "*" => self.names(&wanted, &object_selector),
            name => vec![name.to_owned()],
        };
        if names.is_empty() {
            return Err(missing());
        }
        let samples = self
            .samples(&entry, &name_label, &wanted, &names, &metric_selector)
            .await?;
        let skips_missing_values = wanted.name == "*";
        let mut items = Vec::new();
        for name in &names {
            let object = format!("{resource_name} {name}");
            let Some(sample) = samples.get(name) else {
                if skips_missing_values {
                    continue;
                }
                return Err(
                    stock_kubelet_error().unwrap_or_else(|| not_found(wanted.metric, &object))
                );
            };
            // A value such as NaN is not a valid quantity.
            let Some(value) = quantity(sample.value) else {
                if skips_missing_values {
                    continue;
                }
                return Err(no_number(wanted.metric, &object, sample.value));
            };
            items.push(item(
                request.version,
                &wanted,
                name,
                sample,
                value,
                &metric_selector,
            )?);
        }
        if items.is_empty()
            && let Some(error) = stock_kubelet_error()
        {
            return Err(error);
        }
        Ok(ComputedResponse::list(KIND, items))
    }
}

impl CustomMetrics {
    /// Returns an error that explains a missing metric if one of the pods runs on a *stock*
    /// kubelet, which is upstream's kubelet. The pod may well export the metric, but only Caravel
    /// nodes scrape their pods.
    fn stock_kubelet_error(
        &self,
        wanted: &MetricPath<'_>,
        selector: &Selector,
    ) -> Option<ApiError> {
        // `nodes` is `None` if the metrics come from a Prometheus instead of from the nodes.
        if self.adapter.nodes().is_none() || wanted.resource_type.plural != "pods" {
            return None;
        }
        let range = wanted
            .resource_type
            .storage_type()
            .prefix(Some(wanted.namespace));
        let snapshot = self.store.snapshot();
        let node = caravel_host::blocking(|| {
            let pods = snapshot.select(&range, selector);
            let named = pods.filter(|pod| wanted.name == "*" || pod.meta.name == wanted.name);
            let mut nodes = named.filter_map(|pod| pod.meta.node.clone());
            nodes.find(|node| caravel_apiserver::is_stock_kubelet(&snapshot, node))
        })?;
        let mut error = not_found(wanted.metric, "pods");
        error.message += &format!(
            ": node {node} is a stock kubelet, which does not scrape its pods. Run them on Caravel nodes, or set prometheus-url on the servers"
        );
        Some(error)
    }

    fn names(&self, wanted: &MetricPath<'_>, selector: &Selector) -> Vec<String> {
        let namespace = Some(wanted.namespace).filter(|namespace| !namespace.is_empty());
        let range = wanted.resource_type.storage_type().prefix(namespace);
        let snapshot = self.store.snapshot();
        caravel_host::blocking(|| {
            let selected = snapshot.select(&range, selector);
            selected.map(|entry| entry.meta.name.clone()).collect()
        })
    }

    /// Queries the metric, and returns its samples by object name. In each series, the label
    /// `name_label` holds the object's name.
    async fn samples(
        &self,
        entry: &Entry,
        name_label: &str,
        wanted: &MetricPath<'_>,
        names: &[String],
        metric_selector: &Selector,
    ) -> Result<HashMap<String, Sample>, ApiError> {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let query = entry
            .rule
            .custom_metric_query(
                &entry.series,
                name_label,
                wanted.namespace,
                &names,
                metric_selector,
            )
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        match self
            .adapter
            .query(wanted.tenant(), &query)
            .await
            .map_err(|error| failed(&error))?
        {
            Value::Vector(samples) => {
                let named = samples.into_iter().filter_map(|mut sample| {
                    let name = sample.labels.remove(name_label)?;
                    Some((name, sample))
                });
                Ok(named.collect())
            }
            // Upstream also rejects a scalar result.
            Value::Number(_) => Err(ApiError::internal(
                "unable to fetch metrics: the rule's query returns a scalar, not a value for each object",
            )),
        }
    }
}

fn item(
    version: &str,
    wanted: &MetricPath<'_>,
    name: &str,
    sample: &Sample,
    value: String,
    metric_selector: &Selector,
) -> Result<Item, ApiError> {
    let described_object = Reference {
        kind: &wanted.resource_type.kind,
        namespace: wanted.namespace,
        name,
        api_version: format!(
            "{}/{}",
            wanted.resource_type.group, wanted.resource_type.version
        ),
    };
    let (timestamp, selector) = (timestamp(sample), selector(metric_selector));
    if version == "v1beta1" {
        let metric_name = wanted.metric;
        let metric_value = MetricValueV1Beta1 {
            described_object,
            metric_name,
            timestamp,
            value,
            selector,
        };
        return Item::new(&metric_value, Vec::new());
    }
    let metric = Identifier {
        name: wanted.metric,
        selector,
    };
    Item::new(
        &MetricValueV1Beta2 {
            described_object,
            metric,
            timestamp,
            value,
        },
        Vec::new(),
    )
}
