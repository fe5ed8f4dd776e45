//! `custom.metrics.k8s.io`: metrics of pods, Services, namespaces and other objects.
//! Upstream: sigs.k8s.io/custom-metrics-apiserver, and prometheus-adapter's pkg/custom-provider.

use crate::values::{catalogue, failed, no_number, not_found, quantity, selector, timestamp};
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

/// The group, answered from what its adapter knows.
pub struct CustomMetrics {
    /// `custom.metrics.k8s.io`, or the name that it had before.
    pub group: &'static str,
    pub store: Store,
    pub adapter: Arc<Adapter>,
    pub progress: Arc<Progress>,
}

impl CustomMetrics {
    pub const GROUP: &'static str = "custom.metrics.k8s.io";
    /// Its name in Kubernetes 1.6, which is still in use in instructions.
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
struct First<'a> {
    described_object: Reference<'a>,
    metric_name: &'a str,
    timestamp: String,
    value: String,
    selector: serde_json::Value,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Second<'a> {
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

/// The parsed path of a custom metrics request.
struct MetricPath<'a> {
    resource_type: &'a ResourceType,
    /// Empty where the objects have none.
    namespace: &'a str,
    /// `*` for all that a selector chooses.
    name: &'a str,
    metric: &'a str,
}

impl<'a> MetricPath<'a> {
    /// The namespace whose metrics these are; empty for nodes and the like.
    fn tenant(&self) -> &'a str {
        match (
            self.resource_type.kind == "Namespace" && self.resource_type.group.is_empty(),
            self.name,
        ) {
            (true, name) if name != "*" => name,
            _ => self.namespace,
        }
    }

    fn of(asked: &ComputedRequest<'a>, kinds: &'a Catalog) -> Option<Self> {
        let (resource_name, namespace) = (asked.resource, asked.namespace);
        // Namespaces are described by `namespaces/<name>/metrics/<metric>`.
        if resource_name == "metrics" && !namespace.is_empty() && asked.subresource.is_empty() {
            return Some(Self {
                resource_type: resource(kinds, "namespaces")?,
                namespace: "",
                name: namespace,
                metric: asked.name,
            })
            .filter(|wanted| !wanted.metric.is_empty());
        }
        let resource_type = resource(kinds, resource_name)?;
        let complete = !asked.name.is_empty() && !asked.subresource.is_empty();
        (complete && resource_type.is_namespaced() != namespace.is_empty()).then_some(Self {
            resource_type,
            namespace,
            name: asked.name,
            metric: asked.subresource,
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
        let Ok(catalogue) = self.adapter.catalogue() else {
            return Vec::new();
        };
        let offered = |(name, namespaced): (&String, &bool)| ApiResource {
            name: name.clone().into(),
            singular_name: "",
            namespaced: *namespaced,
            kind: KIND,
            verbs: &["get"],
        };
        let kinds = self.store.snapshot().catalog();
        catalogue.all_custom(&kinds).iter().map(offered).collect()
    }

    fn resources_are_fixed(&self) -> bool {
        false
    }

    async fn answer(&self, asked: &ComputedRequest<'_>) -> Result<ComputedResponse, ApiError> {
        let kinds = self.store.snapshot().catalog();
        let wanted = MetricPath::of(asked, &kinds).ok_or_else(ApiError::no_such_resource)?;
        let (of_metric, of_objects) = (
            asked.labels("metricLabelSelector")?,
            asked.labels("labelSelector")?,
        );
        let catalogue = catalogue(&self.adapter, &self.progress)?;
        let objects = wanted.resource_type.group_resource();
        let unscraped = || self.unscraped(&wanted, &of_objects);
        let missing = || unscraped().unwrap_or_else(|| not_found(wanted.metric, &objects));
        let (entry, label) = catalogue
            .custom(&kinds, wanted.resource_type, wanted.tenant(), wanted.metric)
            .ok_or_else(missing)?;
        let names = match wanted.name {
            "*" => self.names(&wanted, &of_objects),
            name => vec![name.to_owned()],
        };
        if names.is_empty() {
            return Err(missing());
        }
        let samples = self
            .samples(&entry, &label, &wanted, &names, &of_metric)
            .await?;
        let mut items = Vec::new();
        for name in &names {
            let of = format!("{objects} {name}");
            match samples
                .get(name)
                .map(|sample| (sample, quantity(sample.value)))
            {
                Some((sample, Some(value))) => {
                    items.push(item(
                        asked.version,
                        &wanted,
                        name,
                        sample,
                        value,
                        &of_metric,
                    )?);
                }
                // Others of many have theirs.
                _ if wanted.name == "*" => {}
                Some((sample, None)) => return Err(no_number(wanted.metric, &of, sample.value)),
                None => return Err(unscraped().unwrap_or_else(|| not_found(wanted.metric, &of))),
            }
        }
        if items.is_empty()
            && let Some(error) = unscraped()
        {
            return Err(error);
        }
        Ok(ComputedResponse::list(KIND, items))
    }
}

impl CustomMetrics {
    /// Explains a metric that is missing although one of the pods may export it: only Caravel nodes scrape their pods.
    fn unscraped(&self, wanted: &MetricPath<'_>, selector: &Selector) -> Option<ApiError> {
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
            let chosen = snapshot.select(&range, selector);
            chosen.map(|entry| entry.meta.name.clone()).collect()
        })
    }

    /// By the names of objects.
    async fn samples(
        &self,
        entry: &Entry,
        label: &str,
        wanted: &MetricPath<'_>,
        names: &[String],
        of_metric: &Selector,
    ) -> Result<HashMap<String, Sample>, ApiError> {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let query = entry
            .rule
            .of_objects(&entry.series, label, wanted.namespace, &names, of_metric)
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        match self
            .adapter
            .query(wanted.tenant(), &query)
            .await
            .map_err(|error| failed(&error))?
        {
            Value::Vector(samples) => {
                let named = samples.into_iter().filter_map(|mut sample| {
                    let name = sample.labels.remove(label)?;
                    Some((name, sample))
                });
                Ok(named.collect())
            }
            // Upstream wants a value for each object, too.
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
    of_metric: &Selector,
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
    let (timestamp, selector) = (timestamp(sample), selector(of_metric));
    if version == "v1beta1" {
        let metric_name = wanted.metric;
        let first = First {
            described_object,
            metric_name,
            timestamp,
            value,
            selector,
        };
        return Item::new(&first, Vec::new());
    }
    let metric = Identifier {
        name: wanted.metric,
        selector,
    };
    Item::new(
        &Second {
            described_object,
            metric,
            timestamp,
            value,
        },
        Vec::new(),
    )
}
