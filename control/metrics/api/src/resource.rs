//! `metrics.k8s.io/v1beta1`: the CPU and memory usage of nodes and pods, for `kubectl top` and the
//! autoscaler. Upstream: metrics-server's pkg/api.

use crate::schema;
use async_trait::async_trait;
use caravel_api::quantity::Quantity;
use caravel_api::selector::{FieldRequirement, Selector};
use caravel_api::table::Column;
use caravel_api::{ApiError, ResourceType, time};
use caravel_apiserver::{ApiResource, ComputedApi, ComputedRequest, ComputedResponse, Item};
use caravel_gather::Progress;
use caravel_store::{Entry, Snapshot, Store};
use caravel_usage::{Usage, Usages};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const GROUP: &str = "metrics.k8s.io";

/// Serves the API group from the usage that the leader has scraped from the nodes.
pub struct ResourceMetrics {
    pub store: Store,
    pub usages: Arc<Usages>,
    /// Tells whether the nodes have been scraped since this server became the leader.
    pub progress: Arc<Progress>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Metadata<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    namespace: &'a str,
    creation_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    labels: &'a BTreeMap<String, String>,
}

#[derive(Serialize)]
struct ResourceList {
    cpu: String,
    memory: String,
}

#[derive(Serialize)]
struct NodeMetrics<'a> {
    metadata: Metadata<'a>,
    timestamp: String,
    window: &'a str,
    usage: ResourceList,
}

#[derive(Serialize)]
struct PodMetrics<'a> {
    metadata: Metadata<'a>,
    timestamp: String,
    window: &'a str,
    containers: Vec<ContainerMetrics<'a>>,
}

#[derive(Serialize)]
struct ContainerMetrics<'a> {
    name: &'a str,
    usage: ResourceList,
}

#[async_trait]
impl ComputedApi for ResourceMetrics {
    fn group(&self) -> &'static str {
        GROUP
    }

    fn versions(&self) -> &'static [&'static str] {
        &["v1beta1"]
    }

    fn resources(&self, _: &str) -> Vec<ApiResource> {
        let api_resource = |name: &'static str, kind, namespaced| ApiResource {
            name: name.into(),
            singular_name: "",
            namespaced,
            kind,
            verbs: &["get", "list"],
        };
        vec![
            api_resource("nodes", "NodeMetrics", false),
            api_resource("pods", "PodMetrics", true),
        ]
    }

    fn schemas(&self, _: &str) -> Map<String, Value> {
        schema::resource_metrics()
    }

    async fn answer(&self, request: &ComputedRequest<'_>) -> Result<ComputedResponse, ApiError> {
        let metrics_kind = match (request.resource, request.namespace, request.subresource) {
            ("nodes", "", "") => &NODES,
            ("pods", _, "") => &PODS,
            _ => return Err(ApiError::no_such_resource()),
        };
        let snapshot = self.store.snapshot();
        let kinds = snapshot.catalog();
        let resource_type = kinds
            .by_resource("", "v1", request.resource)
            .ok_or_else(ApiError::no_such_resource)?;
        let filter = ListFilter::parse(request, metrics_kind)?;
        if !self.progress.is_known() {
            return Err(ApiError::unavailable(
                "this server has just become the leader and is still gathering the nodes' metrics; try again in a few seconds",
            ));
        }
        let view = UsageView {
            usages: &self.usages,
            now: time::now(),
            table: request.table,
        };
        if request.name.is_empty() {
            return caravel_host::blocking(|| {
                view.list(&snapshot, resource_type, metrics_kind, &filter)
            });
        }
        // `?report=history` is an extension for the web UI's graphs.
        if request.parameter("report") == Some("history") {
            return caravel_host::blocking(|| {
                crate::history::answer(&self.usages, &snapshot, resource_type, request)
            });
        }
        view.get(&snapshot, resource_type, metrics_kind, request)
    }
}

/// The differences between NodeMetrics and PodMetrics.
struct MetricsKind {
    kind: &'static str,
    list_kind: &'static str,
    /// The resource in the NotFound error for an object that has no metrics.
    metrics_resource: &'static str,
    /// The resource in the NotFound error for an object that does not exist.
    object_resource: &'static str,
    /// The fields that a field selector may use.
    fields: &'static [&'static str],
    /// Builds the metrics of one stored object. It returns `None` if there are none, and an error
    /// if they cannot be serialized.
    item: fn(&UsageView<'_>, &Entry) -> Option<Result<Item, ApiError>>,
}

const NODES: MetricsKind = MetricsKind {
    kind: "NodeMetrics",
    list_kind: "NodeMetricsList",
    metrics_resource: "nodemetrics",
    object_resource: "node",
    fields: &["metadata.name"],
    item: |view, entry| view.node(entry),
};

const PODS: MetricsKind = MetricsKind {
    kind: "PodMetrics",
    list_kind: "PodMetricsList",
    metrics_resource: "podmetrics",
    object_resource: "pods",
    fields: &["metadata.name", "metadata.namespace"],
    item: |view, entry| view.pod(entry),
};

/// The namespace and the selectors of a list request.
struct ListFilter<'a> {
    namespace: &'a str,
    labels: Selector,
    fields: Vec<FieldRequirement>,
}

impl<'a> ListFilter<'a> {
    fn parse(request: &ComputedRequest<'a>, metrics_kind: &MetricsKind) -> Result<Self, ApiError> {
        Ok(Self {
            namespace: request.namespace,
            labels: request.labels("labelSelector")?,
            fields: request.fields(metrics_kind.fields)?,
        })
    }

    fn matches(&self, entry: &Entry) -> bool {
        self.labels.matches(&entry.meta.labels)
            && self.fields.iter().all(|field| {
                let value = match field.path.as_str() {
                    "metadata.namespace" => &entry.meta.namespace,
                    _ => &entry.meta.name,
                };
                // `equal` is true for the operator `=`, and false for `!=`.
                if field.equal {
                    *value == field.value
                } else {
                    *value != field.value
                }
            })
    }
}

/// The scraped usage, as one response sees it.
struct UsageView<'a> {
    usages: &'a Usages,
    now: Timestamp,
    /// Whether the client wants a Table, whose rows need cells.
    table: bool,
}

impl UsageView<'_> {
    fn list(
        &self,
        snapshot: &Snapshot,
        resource_type: &ResourceType,
        metrics_kind: &MetricsKind,
        filter: &ListFilter<'_>,
    ) -> Result<ComputedResponse, ApiError> {
        let namespace = Some(filter.namespace).filter(|namespace| !namespace.is_empty());
        let range = resource_type.prefix(namespace);
        let entries = snapshot.list(&range).filter(|entry| filter.matches(entry));
        let items = entries.filter_map(|entry| (metrics_kind.item)(self, entry));
        let answer =
            ComputedResponse::list(metrics_kind.list_kind, items.collect::<Result<_, _>>()?);
        Ok(answer.with_columns(columns()))
    }

    fn get(
        &self,
        snapshot: &Snapshot,
        resource_type: &ResourceType,
        metrics_kind: &MetricsKind,
        request: &ComputedRequest<'_>,
    ) -> Result<ComputedResponse, ApiError> {
        let (namespace, name) = (request.namespace, request.name);
        let entry = snapshot
            .entry(&resource_type.key(namespace, name))
            .ok_or_else(|| ApiError::not_found_in("", metrics_kind.object_resource, name))?;
        let item = (metrics_kind.item)(self, &entry).ok_or_else(|| {
            let name = match namespace {
                "" => name.to_owned(),
                namespace => format!("{namespace}/{name}"),
            };
            ApiError::not_found_in(GROUP, metrics_kind.metrics_resource, &name)
        })?;
        Ok(ComputedResponse::one(metrics_kind.kind, item?).with_columns(columns()))
    }

    fn node(&self, entry: &Entry) -> Option<Result<Item, ApiError>> {
        let usage = self.usages.of_node(&entry.meta.name)?.node()?;
        let window = duration(usage.window);
        let node = NodeMetrics {
            metadata: self.metadata(entry),
            timestamp: timestamp(usage.at),
            window: &window,
            usage: resource_list(usage.cpu_nanos, usage.memory),
        };
        Some(Item::new(&node, self.cells(entry, &[usage], &window)))
    }

    /// Returns `None` for a pod that was created after its node was last scraped. Any usage under
    /// its name then belongs to an earlier pod.
    fn pod(&self, entry: &Entry) -> Option<Result<Item, ApiError>> {
        let meta = &entry.meta;
        let last_scrape = self.usages.of_node(meta.node.as_deref()?)?;
        let pod_age_seconds = self.now.duration_since(meta.created?).as_secs();
        if last_scrape.age().as_secs() > u64::try_from(pod_age_seconds).unwrap_or(0) {
            return None;
        }
        let containers = last_scrape.pod(&meta.namespace, &meta.name)?;
        let container_usages: Vec<Usage> =
            containers.iter().map(|container| container.usage).collect();
        let earliest = container_usages.iter().min_by_key(|usage| usage.at)?;
        let window_text = duration(earliest.window);
        let container_metrics = containers.iter().map(|container| ContainerMetrics {
            name: container.name,
            usage: resource_list(container.usage.cpu_nanos, container.usage.memory),
        });
        let pod = PodMetrics {
            metadata: self.metadata(entry),
            timestamp: timestamp(earliest.at),
            window: &window_text,
            containers: container_metrics.collect(),
        };
        Some(Item::new(
            &pod,
            self.cells(entry, &container_usages, &window_text),
        ))
    }

    fn metadata<'a>(&self, entry: &'a Entry) -> Metadata<'a> {
        Metadata {
            name: &entry.meta.name,
            namespace: &entry.meta.namespace,
            creation_timestamp: time::rfc3339(self.now),
            labels: &entry.meta.labels,
        }
    }

    /// The cells of a Table row, with the sum of `summands`.
    fn cells(&self, entry: &Entry, summands: &[Usage], window: &str) -> Vec<Value> {
        if !self.table {
            return Vec::new();
        }
        let sum =
            |amount: fn(&Usage) -> u64| summands.iter().map(amount).fold(0, u64::saturating_add);
        let all = resource_list(sum(|usage| usage.cpu_nanos), sum(|usage| usage.memory));
        let name = entry.meta.name.as_str();
        vec![
            name.into(),
            all.cpu.into(),
            all.memory.into(),
            window.into(),
        ]
    }
}

fn columns() -> Vec<Column> {
    let column = |name, format, description| Column {
        name,
        kind: "string",
        format,
        description,
        priority: 0,
    };
    vec![
        column("Name", "name", "Name of the resource"),
        column("cpu", "quantity", ""),
        column("memory", "quantity", ""),
        column("Window", "duration", ""),
    ]
}

fn resource_list(cpu_nanos: u64, memory: u64) -> ResourceList {
    let cpu = Quantity::parse(&format!("{cpu_nanos}n")).unwrap_or(Quantity::ZERO);
    let memory = Quantity::from_bytes(i64::try_from(memory).unwrap_or(i64::MAX));
    ResourceList {
        cpu: cpu.canonical(),
        memory: memory.canonical(),
    }
}

fn timestamp(millis: i64) -> String {
    time::rfc3339(Timestamp::from_millisecond(millis).unwrap_or_default())
}

/// Formats a duration as Go does: `15.034s`, `1m0.5s`.
fn duration(window: Duration) -> String {
    let (minutes, millis) = (window.as_secs() / 60, window.as_millis() % 60_000);
    let seconds = format!("{}.{:03}", millis / 1000, millis % 1000);
    let seconds = seconds.trim_end_matches('0').trim_end_matches('.');
    match minutes {
        0 => format!("{seconds}s"),
        minutes => format!("{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_and_durations_are_formatted_as_upstream_does() {
        for (cpu, memory, text) in [
            (0, 0, "0 0"),
            (200_000_000, 4096, "200m 4Ki"),
            (11_234_567, 5 << 20, "11234567n 5Mi"),
            (2_000_000_000, 1000, "2 1k"),
        ] {
            let usage = resource_list(cpu, memory);
            assert_eq!(format!("{} {}", usage.cpu, usage.memory), text);
        }
        for (millis, text) in [
            (15_034, "15.034s"),
            (10_000, "10s"),
            (15_500, "15.5s"),
            (60_000, "1m0s"),
            (75_010, "1m15.01s"),
        ] {
            assert_eq!(duration(Duration::from_millis(millis)), text);
        }
    }
}
