//! The autoscaler's API client, for the `scale` subresource and the resource, custom and external metrics APIs. The
//! requests are the same whether Caravel or an adapter behind an APIService serves them.
//!
//! Follows `pkg/controller/podautoscaler/metrics/client.go` and `k8s.io/metrics/pkg/client`. A malformed value, such as
//! a quantity that is NaN, fails the whole metric.

use caravel_api::percent;
use std::time::Duration;

use async_trait::async_trait;
use caravel_api::quantity::Quantity;
use caravel_api::{ApiError, Selector, kinds};
use caravel_registry::AUTOSCALED_TO_ZERO;
use caravel_store::Epoch;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde_json::{Value, json};

use super::decide::Scale;
use super::inputs::measure::{Reading, go_style_selector};
use super::inputs::pods::{Sample, Samples};

/// In-process access to the cluster's API.
#[async_trait]
pub trait Api: Send + Sync + 'static {
    /// Returns the JSON at a path, which may have a query.
    async fn get(&self, path: &str) -> Result<Value, ApiError>;
    /// Replaces the object at a path. `epoch` is the term of the leader that runs the autoscaler.
    /// The write is refused once a newer leader has taken over.
    async fn put(&self, epoch: Epoch, path: &str, object: &Value) -> Result<(), ApiError>;
}

const RESOURCE: &str = "/apis/metrics.k8s.io/v1beta1";
const CUSTOM: &str = "custom.metrics.k8s.io";
const EXTERNAL: &str = "/apis/external.metrics.k8s.io/v1beta1";
/// The window that is assumed for a custom pod metric that does not state one.
const DEFAULT_WINDOW: Duration = Duration::from_secs(60);

/// The path of the target's scale, such as `/apis/apps/v1/namespaces/n/deployments/d/scale`.
pub async fn scale_path(
    api: &dyn Api,
    namespace: &str,
    target: &CrossVersionObjectReference,
) -> Result<String, String> {
    let version = target.api_version.as_deref().unwrap_or_default();
    let (group, version) = kinds::split_api_version(version);
    let (root, plural) = discover(api, group, version, &target.kind).await?;
    Ok(format!(
        "{root}/namespaces/{namespace}/{plural}/{}/scale",
        target.name
    ))
}

/// Returns the path of a group version that serves `kind`, and the kind's plural. If `version` does
/// not serve the kind, the group's other versions are tried.
async fn discover(
    api: &dyn Api,
    group: &str,
    version: &str,
    kind: &str,
) -> Result<(String, String), String> {
    let known = caravel_api::KINDS
        .iter()
        .find(|resource_type| resource_type.group == group && resource_type.kind == kind);
    if let Some(resource_type) = known {
        return Ok((
            group_version_path(group, &resource_type.version),
            resource_type.plural.to_owned(),
        ));
    }
    let unknown = || format!("no matches for kind {kind:?} in group {group:?}");
    let found = api
        .get(&format!("/apis/{group}"))
        .await
        .map_err(|_| unknown())?;
    let mut versions = vec![version.to_owned()];
    let served = found["versions"].as_array().into_iter().flatten();
    versions.extend(served.filter_map(|entry| Some(entry["version"].as_str()?.to_owned())));
    for version in versions.iter().filter(|version| !version.is_empty()) {
        let root = group_version_path(group, version);
        let Ok(list) = api.get(&root).await else {
            continue;
        };
        let resources = list["resources"].as_array().into_iter().flatten();
        let names = resources
            .filter(|resource| resource["kind"] == kind)
            .filter_map(|resource| resource["name"].as_str());
        // A name with a slash is a subresource.
        if let Some(plural) = names.into_iter().find(|name| !name.contains('/')) {
            return Ok((root, plural.to_owned()));
        }
    }
    Err(unknown())
}

fn group_version_path(group: &str, version: &str) -> String {
    match group {
        "" => format!("/api/{version}"),
        group => format!("/apis/{group}/{version}"),
    }
}

pub async fn scale(api: &dyn Api, path: &str) -> Result<Scale, ApiError> {
    let scale = api.get(path).await?;
    let number = |pointer: &str| {
        let number = scale.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
        i32::try_from(number).unwrap_or(i32::MAX)
    };
    let selector = scale.pointer("/status/selector").and_then(Value::as_str);
    Ok(Scale {
        spec_replicas: number("/spec/replicas"),
        status_replicas: number("/status/replicas"),
        selector: selector.unwrap_or_default().to_owned(),
        is_autoscaled_to_zero: scale["metadata"]["annotations"][AUTOSCALED_TO_ZERO] == "true",
        resource_version: scale["metadata"]["resourceVersion"]
            .as_str()
            .map(str::to_owned),
    })
}

/// Sets a target's replica count. When scaling to zero, it also sets the annotation
/// [`AUTOSCALED_TO_ZERO`], which shows that an autoscaler, and not a user, stopped the target.
/// `resource_version` is a precondition of the write.
pub async fn rescale(
    api: &dyn Api,
    epoch: Epoch,
    path: &str,
    (namespace, name): (&str, &str),
    replicas: i32,
    resource_version: Option<&str>,
) -> Result<(), ApiError> {
    let mut scale = json!({
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": {"name": name, "namespace": namespace},
        "spec": {"replicas": replicas},
    });
    if replicas == 0 {
        scale["metadata"]["annotations"] = json!({AUTOSCALED_TO_ZERO: "true"});
    }
    if let Some(version) = resource_version {
        scale["metadata"]["resourceVersion"] = version.into();
    }
    api.put(epoch, path, &scale).await
}

/// Reads the metric that `spec` describes. `namespace` is the autoscaler's, and `selector` selects
/// the pods of its target.
pub async fn read(
    api: &dyn Api,
    namespace: &str,
    selector: &Selector,
    spec: &MetricSpec,
) -> Result<Reading, String> {
    let pod_selector = percent::encode(&selector.to_string());
    if let Some(source) = &spec.resource {
        return resource(api, namespace, &pod_selector, &source.name, None).await;
    }
    if let Some(source) = &spec.container_resource {
        let container = Some(source.container.as_str());
        return resource(api, namespace, &pod_selector, &source.name, container).await;
    }
    if let Some(source) = &spec.pods {
        let metric = &source.metric;
        let labels = encode_selector(metric.selector.as_ref())?;
        let path = format!(
            "/namespaces/{namespace}/pods/*/{}?labelSelector={pod_selector}&metricLabelSelector={labels}",
            percent::encode(&metric.name)
        );
        let found = custom(api, &path).await;
        return found
            .and_then(|items| pod_samples(&items))
            .map_err(|error| format!("unable to get metric {}: {error}", metric.name));
    }
    if let Some(source) = &spec.object {
        let (metric, described) = (&source.metric, &source.described_object);
        let found = object(
            api,
            namespace,
            described,
            &metric.name,
            metric.selector.as_ref(),
        )
        .await;
        return found.map_err(|error| {
            format!(
                "unable to get metric {} on {} {namespace}/{}: {error}",
                metric.name, described.kind, described.name
            )
        });
    }
    let Some(source) = &spec.external else {
        return Err("the metric has no source".to_owned());
    };
    let metric = &source.metric;
    let labels = encode_selector(metric.selector.as_ref())?;
    let path = format!(
        "{EXTERNAL}/namespaces/{namespace}/{}?labelSelector={labels}",
        percent::encode(&metric.name)
    );
    let found = items(api, &path, "external", "external.metrics.k8s.io").await;
    found.and_then(|items| total(&items)).map_err(|error| {
        let selector = go_style_selector(metric.selector.as_ref());
        format!(
            "unable to get external metric {namespace}/{}/{selector}: {error}",
            metric.name
        )
    })
}

async fn resource(
    api: &dyn Api,
    namespace: &str,
    pod_selector: &str,
    resource: &str,
    container: Option<&str>,
) -> Result<Reading, String> {
    let path = format!("{RESOURCE}/namespaces/{namespace}/pods?labelSelector={pod_selector}");
    let found = items(api, &path, "resource", "pods.metrics.k8s.io").await;
    let found = found.and_then(|items| usage(&items, resource, container));
    found.map_err(|error| format!("unable to get metrics for resource {resource}: {error}"))
}

/// Returns the usage of each pod, or only that of its `container` if one is named. A pod is omitted
/// if one of the containers to sum has no value.
fn usage(items: &[Value], resource: &str, container: Option<&str>) -> Result<Reading, String> {
    let mut samples = Samples::new();
    for item in items {
        let all = item["containers"].as_array().into_iter().flatten();
        let containers: Vec<&Value> = all
            .filter(|entry| container.is_none_or(|name| entry["name"] == name))
            .collect();
        if containers.is_empty()
            || containers
                .iter()
                .any(|entry| entry["usage"][resource].is_null())
        {
            continue;
        }
        let mut sum = 0i64;
        for entry in containers {
            sum = sum.saturating_add(milli(&entry["usage"][resource])?);
        }
        let window = item["window"]
            .as_str()
            .and_then(|window| window.parse::<SignedDuration>().ok());
        let window = window.and_then(|window| Duration::try_from(window).ok());
        let name = item.pointer("/metadata/name").and_then(Value::as_str);
        let sample = Sample {
            value: sum,
            at: timestamp(item)?,
            window: window.unwrap_or_default(),
        };
        samples.insert(name.unwrap_or_default().to_owned(), sample);
    }
    Ok(Reading::Pods(samples))
}

fn pod_samples(items: &[Value]) -> Result<Reading, String> {
    let sample = |item: &Value| {
        let name = item
            .pointer("/describedObject/name")
            .and_then(Value::as_str);
        let window = item["windowSeconds"].as_u64().or(item["window"].as_u64());
        let sample = Sample {
            value: milli(&item["value"])?,
            at: timestamp(item)?,
            window: window.map_or(DEFAULT_WINDOW, Duration::from_secs),
        };
        Ok((name.unwrap_or_default().to_owned(), sample))
    };
    items
        .iter()
        .map(sample)
        .collect::<Result<_, String>>()
        .map(Reading::Pods)
}

/// Reads the custom metric of one object.
async fn object(
    api: &dyn Api,
    namespace: &str,
    described: &CrossVersionObjectReference,
    metric: &str,
    selector: Option<&LabelSelector>,
) -> Result<Reading, String> {
    let (group, version) =
        kinds::split_api_version(described.api_version.as_deref().unwrap_or_default());
    let (labels, metric) = (encode_selector(selector)?, percent::encode(metric));
    let path = if (group, described.kind.as_str()) == ("", "Namespace") {
        // An autoscaler may read only the metrics of its own namespace, so the name of the
        // described Namespace is ignored.
        format!("/namespaces/{namespace}/metrics/{metric}?metricLabelSelector={labels}")
    } else {
        let (_, plural) = discover(api, group, version, &described.kind).await?;
        let resource = if group.is_empty() {
            plural
        } else {
            format!("{plural}.{group}")
        };
        format!(
            "/namespaces/{namespace}/{resource}/{}/{metric}?metricLabelSelector={labels}",
            percent::encode(&described.name)
        )
    };
    match custom(api, &path).await?.as_slice() {
        [one] => milli(&one["value"]).map(Reading::Value),
        many => Err(format!(
            "the custom metrics API server returned {} results when we asked for exactly one",
            many.len()
        )),
    }
}

/// Lists metrics from the preferred version of the custom metrics API.
async fn custom(api: &dyn Api, path: &str) -> Result<Vec<Value>, String> {
    let group = api.get(&format!("/apis/{CUSTOM}")).await;
    let group = group.map_err(|_| {
        fetch_error(
            "custom",
            format!("no custom metrics API ({CUSTOM}) registered"),
        )
    })?;
    let version = group
        .pointer("/preferredVersion/version")
        .and_then(Value::as_str);
    let path = format!("/apis/{CUSTOM}/{}{path}", version.unwrap_or("v1beta1"));
    items(api, &path, "custom", CUSTOM).await
}

fn fetch_error(api_name: &str, why: impl std::fmt::Display) -> String {
    format!("unable to fetch metrics from {api_name} metrics API: {why}")
}

/// Fetches a list of metrics and returns its items. An empty list is an error. `api_name` and
/// `resource` appear only in error messages, which are worded like client-go's.
async fn items(
    api: &dyn Api,
    path: &str,
    api_name: &str,
    resource: &str,
) -> Result<Vec<Value>, String> {
    let mut list = api.get(path).await.map_err(|error| {
        let served = !error.is_no_such_resource();
        fetch_error(
            api_name,
            if served {
                error.to_string()
            } else {
                format!("{error} (get {resource})")
            },
        )
    })?;
    match list["items"].take() {
        Value::Array(items) if !items.is_empty() => Ok(items),
        _ => Err(format!("no metrics returned from {api_name} metrics API")),
    }
}

/// The saturating sum of the items' values.
fn total(items: &[Value]) -> Result<Reading, String> {
    let mut sum = 0i64;
    for item in items {
        sum = sum.saturating_add(milli(&item["value"])?);
    }
    Ok(Reading::Value(sum))
}

/// Parses a quantity, and returns it in thousandths.
fn milli(value: &Value) -> Result<i64, String> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        _ => return Err("a metric without a value was returned".to_owned()),
    };
    let amount = Quantity::parse(&text)
        .map_err(|error| format!("the value {text:?} was returned: {error}"))?;
    Ok(amount.milli())
}

fn timestamp(item: &Value) -> Result<Timestamp, String> {
    let text = item["timestamp"].as_str().unwrap_or_default();
    text.parse()
        .map_err(|_| format!("a metric with the timestamp {text:?} was returned"))
}

/// Encodes a metric's selector as the value of a query parameter.
fn encode_selector(selector: Option<&LabelSelector>) -> Result<String, String> {
    let Some(selector) = selector else {
        return Ok(String::new());
    };
    let selector =
        Selector::from_label_selector(Some(selector)).map_err(|error| error.to_string())?;
    Ok(percent::encode(&selector.to_string()))
}

#[cfg(test)]
mod tests;
