//! The kinds of `metrics.k8s.io` as OpenAPI has them, for `kubectl explain`. Upstream: k8s.io/metrics/pkg/apis/metrics/v1beta1.

use serde_json::{Map, Value, json};

const OWN: &str = "io.k8s.metrics.pkg.apis.metrics.v1beta1.";
const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";
const KIND: &str = "Kind is a string value representing the REST resource this object represents.";
const API_VERSION: &str =
    "APIVersion defines the versioned schema of this representation of an object.";
const TIMESTAMP: &str =
    "The time at the end of the window: usage is of the interval [timestamp - window, timestamp].";
const USAGE: &str =
    "The memory usage is the memory working set. CPU usage is the average over the window.";

pub(crate) fn resource_metrics() -> Map<String, Value> {
    let text = |about: &str| json!({"type": "string", "description": about});
    let to = |name: &str, about: &str| json!({"allOf": [{"$ref": format!("#/components/schemas/{name}")}], "default": {}, "description": about});
    let usage =
        json!({"type": "object", "description": USAGE, "additionalProperties": {"type": "string"}});
    let whole = |kind: &str, about: &str, own: &[(&str, Value)]| {
        let mut properties = json!({
            "kind": text(KIND),
            "apiVersion": text(API_VERSION),
            "metadata": to(&format!("{META}ObjectMeta"), "Standard object's metadata."),
            "timestamp": {"type": "string", "format": "date-time", "description": TIMESTAMP},
            "window": text("How long the usage was measured for: 15.03s."),
        });
        for (name, schema) in own {
            properties[*name] = schema.clone();
        }
        let gvk = json!([{"group": "metrics.k8s.io", "version": "v1beta1", "kind": kind}]);
        json!({"type": "object", "description": about, "properties": properties, "x-kubernetes-group-version-kind": gvk})
    };
    let containers = json!({
        "type": "array",
        "description": "Metrics for all containers are collected within the same time window.",
        "items": to(&format!("{OWN}ContainerMetrics"), ""),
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
            whole("NodeMetrics", node, &[("usage", usage.clone())]),
        ),
        (
            "PodMetrics",
            whole("PodMetrics", pod, &[("containers", containers)]),
        ),
    ]
    .into_iter()
    .map(|(name, schema)| (format!("{OWN}{name}"), schema))
    .collect()
}
