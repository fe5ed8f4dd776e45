//! The `autoscaling/v1 Scale` view of a workload or a custom resource.

use caravel_api::ResourceType;
use caravel_api::selector::Selector;
use serde_json::{Value, json};

/// Builds the `Scale` of an object. Its `spec.replicas` is null for a custom resource that does not set its desired replicas.
pub(crate) fn of(resource_type: &ResourceType, value: &Value) -> Result<Value, String> {
    let number = |pointer: &str| value.pointer(pointer).and_then(Value::as_i64).unwrap_or(0);
    // For a custom resource, `caravel_registry::replicas` returns the paths of these fields, which
    // its CRD names. Built-in workloads all have the same paths.
    let (desired, observed, selector) = match caravel_registry::replicas(resource_type) {
        Some(paths) => {
            let (observed, selector) = paths
                .status_replicas_and_selector(value)
                .map_err(|error| error.to_string())?;
            (
                paths
                    .spec_replicas(value)
                    .map_err(|error| error.to_string())?,
                observed,
                selector,
            )
        }
        None => {
            let selector = value
                .pointer("/spec/selector")
                .and_then(|selector| Selector::from_written(selector).ok())
                .map(|selector| selector.to_string());
            let observed = number("/status/replicas");
            let selector = selector.unwrap_or_default();
            (Some(number("/spec/replicas")), observed, selector)
        }
    };
    let mut metadata = serde_json::Map::new();
    for name in [
        "name",
        "namespace",
        "uid",
        "resourceVersion",
        "creationTimestamp",
    ] {
        if let Some(member) = value.pointer(&format!("/metadata/{name}")) {
            metadata.insert(name.to_owned(), member.clone());
        }
    }
    let mut status = json!({ "replicas": observed });
    if !selector.is_empty() {
        status["selector"] = selector.into();
    }
    Ok(json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": metadata,
        "spec": { "replicas": desired },
        "status": status,
    }))
}

pub(crate) fn set_replicas(resource_type: &ResourceType, object: &mut Value, replicas: i32) {
    match caravel_registry::replicas(resource_type) {
        Some(paths) => paths.set(object, replicas.into()),
        None => object["spec"]["replicas"] = replicas.into(),
    }
}
