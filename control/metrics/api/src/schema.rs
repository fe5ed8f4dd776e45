//! The OpenAPI schemas of the kinds of `metrics.k8s.io`, for `kubectl explain`. Upstream:
//! k8s.io/metrics/pkg/apis/metrics/v1beta1.

use serde_json::{Map, Value, json};

const METRICS_PACKAGE: &str = "io.k8s.metrics.pkg.apis.metrics.v1beta1.";
const META_PACKAGE: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";
const KIND: &str = "Kind is a string value representing the REST resource this object represents.";
const API_VERSION: &str =
    "APIVersion defines the versioned schema of this representation of an object.";
const TIMESTAMP: &str =
    "The time at the end of the window: usage is of the interval [timestamp - window, timestamp].";
const USAGE: &str =
    "The memory usage is the memory working set. CPU usage is the average over the window.";

pub(crate) fn resource_metrics() -> Map<String, Value> {
    let text = |description: &str| json!({"type": "string", "description": description});
    let reference = |name: &str, description: &str| json!({"allOf": [{"$ref": format!("#/components/schemas/{name}")}], "default": {}, "description": description});
    let usage =
        json!({"type": "object", "description": USAGE, "additionalProperties": {"type": "string"}});
    let kind_schema = |kind: &str, description: &str, extra_properties: &[(&str, Value)]| {
        let mut properties = json!({
            "kind": text(KIND),
            "apiVersion": text(API_VERSION),
            "metadata": reference(&format!("{META_PACKAGE}ObjectMeta"), "Standard object's metadata."),
            "timestamp": {"type": "string", "format": "date-time", "description": TIMESTAMP},
            "window": text("How long the usage was measured for: 15.03s."),
        });
        for (name, schema) in extra_properties {
            properties[*name] = schema.clone();
        }
        let gvk = json!([{"group": "metrics.k8s.io", "version": "v1beta1", "kind": kind}]);
        json!({"type": "object", "description": description, "properties": properties, "x-kubernetes-group-version-kind": gvk})
    };
    let containers = json!({
        "type": "array",
        "description": "Metrics for all containers are collected within the same time window.",
        "items": reference(&format!("{METRICS_PACKAGE}ContainerMetrics"), ""),
    });
    let container = json!({
        "type": "object",
        "description": "ContainerMetrics sets resource usage metrics of a container.",
        "properties": {"name": text("Container name corresponding to the one from pod.spec.containers."), "usage": usage},
    });
    let node = "NodeMetrics sets resource usage metrics of a node.";
    let pod = "PodMetrics sets resource usage metrics of a pod.";
    [
        ("ContainerMetrics", container),
        (
            "NodeMetrics",
            kind_schema("NodeMetrics", node, &[("usage", usage.clone())]),
        ),
        (
            "PodMetrics",
            kind_schema("PodMetrics", pod, &[("containers", containers)]),
        ),
    ]
    .into_iter()
    .map(|(name, schema)| (format!("{METRICS_PACKAGE}{name}"), schema))
    .collect()
}
