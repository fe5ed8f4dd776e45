//! `metrics.k8s.io/v1beta1`: what nodes and pods use, for `kubectl top` and the autoscaler.
//! Upstream: metrics-server's pkg/api.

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

/// The group, answered from what was gathered.
pub struct ResourceMetrics {
    pub store: Store,
    pub usages: Arc<Usages>,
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
struct Used {
    cpu: String,
    memory: String,
}

#[derive(Serialize)]
struct NodeMetrics<'a> {
    metadata: Metadata<'a>,
    timestamp: String,
    window: &'a str,
    usage: Used,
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
    usage: Used,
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
        let offered = |name: &'static str, kind, namespaced| ApiResource {
            name: name.into(),
            singular_name: "",
            namespaced,
            kind,
            verbs: &["get", "list"],
        };
        vec![
            offered("nodes", "NodeMetrics", false),
            offered("pods", "PodMetrics", true),
        ]
    }

    fn schemas(&self, _: &str) -> Map<String, Value> {
        schema::resource_metrics()
    }

    async fn answer(&self, asked: &ComputedRequest<'_>) -> Result<ComputedResponse, ApiError> {
        let what = match (asked.resource, asked.namespace, asked.subresource) {
            ("nodes", "", "") => &NODES,
            ("pods", _, "") => &PODS,
            _ => return Err(ApiError::no_such_resource()),
        };
        let snapshot = self.store.snapshot();
        let kinds = snapshot.catalog();
        let resource_type = kinds
            .by_resource("", "v1", asked.resource)
            .ok_or_else(ApiError::no_such_resource)?;
        let selected = Selected::parse(asked, what)?;
        if !self.progress.is_known() {
            return Err(ApiError::unavailable(
                "this server has just become the leader and is still gathering the nodes' metrics; try again in a few seconds",
            ));
        }
        let look = UsageView {
            usages: &self.usages,
            now: time::now(),
            table: asked.table,
        };
        if asked.name.is_empty() {
            return caravel_host::blocking(|| look.list(&snapshot, resource_type, what, &selected));
        }
        if asked.parameter("report") == Some("history") {
            return caravel_host::blocking(|| {
                crate::history::answer(&self.usages, &snapshot, resource_type, asked)
            });
        }
        look.one(&snapshot, resource_type, what, asked)
    }
}

/// The differences between NodeMetrics and PodMetrics.
struct MetricsKind {
    kind: &'static str,
    list: &'static str,
    /// As errors name it.
    lower: &'static str,
    /// As errors name the object that it is about.
    object: &'static str,
    fields: &'static [&'static str],
    item: fn(&UsageView<'_>, &Entry) -> Option<Result<Item, ApiError>>,
}

const NODES: MetricsKind = MetricsKind {
    kind: "NodeMetrics",
    list: "NodeMetricsList",
    lower: "nodemetrics",
    object: "node",
    fields: &["metadata.name"],
    item: |look, entry| look.node(entry),
};

const PODS: MetricsKind = MetricsKind {
    kind: "PodMetrics",
    list: "PodMetricsList",
    lower: "podmetrics",
    object: "pods",
    fields: &["metadata.name", "metadata.namespace"],
    item: |look, entry| look.pod(entry),
};

struct Selected<'a> {
    namespace: &'a str,
    labels: Selector,
    fields: Vec<FieldRequirement>,
}

impl<'a> Selected<'a> {
    fn parse(asked: &ComputedRequest<'a>, what: &MetricsKind) -> Result<Self, ApiError> {
        Ok(Self {
            namespace: asked.namespace,
            labels: asked.labels("labelSelector")?,
            fields: asked.fields(what.fields)?,
        })
    }

    fn holds(&self, entry: &Entry) -> bool {
        self.labels.matches(&entry.meta.labels)
            && self.fields.iter().all(|field| {
                let value = match field.path.as_str() {
                    "metadata.namespace" => &entry.meta.namespace,
                    _ => &entry.meta.name,
                };
                (*value == field.value) == field.equal
            })
    }
}

/// The scraped usage, as one response sees it.
struct UsageView<'a> {
    usages: &'a Usages,
    now: Timestamp,
    table: bool,
}

impl UsageView<'_> {
    fn list(
        &self,
        snapshot: &Snapshot,
        resource_type: &ResourceType,
        what: &MetricsKind,
        selected: &Selected<'_>,
    ) -> Result<ComputedResponse, ApiError> {
        let namespace = Some(selected.namespace).filter(|namespace| !namespace.is_empty());
        let range = resource_type.prefix(namespace);
        let entries = snapshot.list(&range).filter(|entry| selected.holds(entry));
        let items = entries.filter_map(|entry| (what.item)(self, entry));
        let answer = ComputedResponse::list(what.list, items.collect::<Result<_, _>>()?);
        Ok(answer.with_columns(columns()))
    }

    fn one(
        &self,
        snapshot: &Snapshot,
        resource_type: &ResourceType,
        what: &MetricsKind,
        asked: &ComputedRequest<'_>,
    ) -> Result<ComputedResponse, ApiError> {
        let (namespace, name) = (asked.namespace, asked.name);
        let entry = snapshot
            .entry(&resource_type.key(namespace, name))
            .ok_or_else(|| ApiError::not_found_in("", what.object, name))?;
        let item = (what.item)(self, &entry).ok_or_else(|| {
            let name = match namespace {
                "" => name.to_owned(),
                namespace => format!("{namespace}/{name}"),
            };
            ApiError::not_found_in(GROUP, what.lower, &name)
        })?;
        Ok(ComputedResponse::one(what.kind, item?).with_columns(columns()))
    }

    fn node(&self, entry: &Entry) -> Option<Result<Item, ApiError>> {
        let usage = self.usages.of_node(&entry.meta.name)?.node()?;
        let window = duration(usage.window);
        let node = NodeMetrics {
            metadata: self.metadata(entry),
            timestamp: timestamp(usage.at),
            window: &window,
            usage: used(usage.cpu_nanos, usage.memory),
        };
        Some(Item::new(&node, self.cells(entry, &[usage], &window)))
    }

    /// None for a pod that has begun after its node was last asked: what is known is of another of that name.
    fn pod(&self, entry: &Entry) -> Option<Result<Item, ApiError>> {
        let meta = &entry.meta;
        let window = self.usages.of_node(meta.node.as_deref()?)?;
        let lives = self.now.duration_since(meta.created?).as_secs();
        if window.age().as_secs() > u64::try_from(lives).unwrap_or(0) {
            return None;
        }
        let containers = window.pod(&meta.namespace, &meta.name)?;
        let usages: Vec<Usage> = containers.iter().map(|one| one.usage).collect();
        let earliest = usages.iter().min_by_key(|usage| usage.at)?;
        let over = duration(earliest.window);
        let each = containers.iter().map(|one| ContainerMetrics {
            name: one.name,
            usage: used(one.usage.cpu_nanos, one.usage.memory),
        });
        let pod = PodMetrics {
            metadata: self.metadata(entry),
            timestamp: timestamp(earliest.at),
            window: &over,
            containers: each.collect(),
        };
        Some(Item::new(&pod, self.cells(entry, &usages, &over)))
    }

    fn metadata<'a>(&self, entry: &'a Entry) -> Metadata<'a> {
        Metadata {
            name: &entry.meta.name,
            namespace: &entry.meta.namespace,
            creation_timestamp: time::rfc3339(self.now),
            labels: &entry.meta.labels,
        }
    }

    fn cells(&self, entry: &Entry, usages: &[Usage], window: &str) -> Vec<Value> {
        if !self.table {
            return Vec::new();
        }
        let sum = |of: fn(&Usage) -> u64| usages.iter().map(of).fold(0, u64::saturating_add);
        let all = used(sum(|usage| usage.cpu_nanos), sum(|usage| usage.memory));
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

fn used(cpu_nanos: u64, memory: u64) -> Used {
    let cpu = Quantity::parse(&format!("{cpu_nanos}n")).unwrap_or(Quantity::ZERO);
    let memory = Quantity::from_bytes(i64::try_from(memory).unwrap_or(i64::MAX));
    Used {
        cpu: cpu.canonical(),
        memory: memory.canonical(),
    }
}

fn timestamp(millis: i64) -> String {
    time::rfc3339(Timestamp::from_millisecond(millis).unwrap_or_default())
}

/// As Go writes a duration: `15.034s`, `1m0.5s`.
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
    fn amounts_and_durations_read_as_upstreams() {
        for (cpu, memory, text) in [
            (0, 0, "0 0"),
            (200_000_000, 4096, "200m 4Ki"),
            (11_234_567, 5 << 20, "11234567n 5Mi"),
            (2_000_000_000, 1000, "2 1k"),
        ] {
            let used = used(cpu, memory);
            assert_eq!(format!("{} {}", used.cpu, used.memory), text);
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
