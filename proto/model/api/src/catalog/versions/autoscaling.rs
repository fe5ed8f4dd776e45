//! Converts HorizontalPodAutoscalers between `autoscaling/v2` and the older versions.
//!
//! v2beta2 has the shape of v2. v1 and v2beta1 have flat metric fields, which `nest_metrics`
//! converts to v2 and `flatten_metrics` converts back. A metric's *source* is the member that holds
//! those fields, here `pods`:
//!
//! ```text
//! flat: pods: {metricName: p, targetAverageValue: 1k}
//! v2:   pods: {metric: {name: p}, target: {type: AverageValue, averageValue: 1k}}
//! ```
//!
//! v1 has fields only for CPU utilization and keeps the rest in upstream's annotations, so a round
//! trip loses nothing. Follows `pkg/apis/autoscaling/{v1,v2beta1,v2beta2}/conversion.go`.

use serde_json::{Map, Value, json};

use crate::catalog::conversion::{Conversion, ConversionError};

/// The members of a JSON object.
type Members = Map<String, Value>;

// The storage version is v2. `ended` has the Kubernetes releases that deprecated and removed a
// version.
pub const V1: Conversion = Conversion {
    to_storage: v1_to_storage,
    from_storage: v1_from_storage,
    ended: None,
};
pub const V2BETA1: Conversion = Conversion {
    to_storage: v2beta1_to_storage,
    from_storage: v2beta1_from_storage,
    ended: Some(("1.22", "1.25")),
};
pub const V2BETA2: Conversion = Conversion {
    to_storage: |_| Ok(()),
    from_storage: |_| {},
    ended: Some(("1.23", "1.26")),
};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// The annotations that stand in for the fields which older versions lack. As in Kubernetes, they
/// are never stored.
pub const STAND_INS: [&str; 4] = [METRICS, CURRENT_METRICS, CONDITIONS, BEHAVIOR];

/// The fields of one source that a conversion moves, as pairs of the path in v2 and the flat name.
type Fields = &'static [(&'static str, &'static str)];
/// The name of each source, such as `pods`, and its fields that move.
type Moves = &'static [(&'static str, Fields)];

const SPEC_MOVES: Moves = &[
    ("resource", SPEC_RESOURCE_MOVES),
    ("containerResource", SPEC_RESOURCE_MOVES),
    (
        "pods",
        &[
            ("metric.name", "metricName"),
            ("metric.selector", "selector"),
            ("target.averageValue", "targetAverageValue"),
        ],
    ),
    (
        "object",
        &[
            ("describedObject", "target"),
            ("metric.name", "metricName"),
            ("metric.selector", "selector"),
            ("target.value", "targetValue"),
            ("target.averageValue", "averageValue"),
        ],
    ),
    (
        "external",
        &[
            ("metric.name", "metricName"),
            ("metric.selector", "metricSelector"),
            ("target.value", "targetValue"),
            ("target.averageValue", "targetAverageValue"),
        ],
    ),
];
const SPEC_RESOURCE_MOVES: Fields = &[
    ("target.averageUtilization", "targetAverageUtilization"),
    ("target.averageValue", "targetAverageValue"),
];

const STATUS_MOVES: Moves = &[
    ("resource", STATUS_RESOURCE_MOVES),
    ("containerResource", STATUS_RESOURCE_MOVES),
    (
        "pods",
        &[
            ("metric.name", "metricName"),
            ("metric.selector", "selector"),
            ("current.averageValue", "currentAverageValue"),
        ],
    ),
    (
        "object",
        &[
            ("describedObject", "target"),
            ("metric.name", "metricName"),
            ("metric.selector", "selector"),
            ("current.value", "currentValue"),
            ("current.averageValue", "averageValue"),
        ],
    ),
    (
        "external",
        &[
            ("metric.name", "metricName"),
            ("metric.selector", "metricSelector"),
            ("current.value", "currentValue"),
            ("current.averageValue", "currentAverageValue"),
        ],
    ),
];
const STATUS_RESOURCE_MOVES: Fields = &[
    ("current.averageUtilization", "currentAverageUtilization"),
    ("current.averageValue", "currentAverageValue"),
];

fn v1_to_storage(hpa: &mut Members) -> Result<(), ConversionError> {
    // `metrics` is null if its annotation is missing.
    let mut metrics = take_annotation(hpa, METRICS)?.unwrap_or_default();
    let mut current = take_annotation(hpa, CURRENT_METRICS)?;
    nest_metrics(metrics.as_array_mut(), SPEC_MOVES);
    nest_metrics(current.as_mut().and_then(Value::as_array_mut), STATUS_MOVES);
    let take_utilization = |hpa: &mut Members, part: &str, name: &str| {
        let percent = hpa.get_mut(part)?.as_object_mut()?.remove(name)?;
        (!percent.is_null()).then_some(percent)
    };
    // In the spec, the CPU target is not in the annotation, so append it as a further metric.
    if let Some(percent) = take_utilization(hpa, "spec", "targetCPUUtilizationPercentage") {
        let target = json!({"type": "Utilization", "averageUtilization": percent});
        let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": target}});
        match &mut metrics {
            Value::Array(metrics) => metrics.push(cpu),
            nothing => *nothing = json!([cpu]),
        }
    }
    set(hpa, "spec", "metrics", Some(metrics));
    // In the status, the annotation also has the CPU metric. The CPU field is therefore used only
    // if the annotation is missing.
    let percent = take_utilization(hpa, "status", "currentCPUUtilizationPercentage");
    let current = current.or_else(|| {
        let current = json!({"averageUtilization": percent?});
        Some(json!([{"type": "Resource", "resource": {"name": "cpu", "current": current}}]))
    });
    set(hpa, "status", "currentMetrics", current);
    let conditions = take_annotation(hpa, CONDITIONS)?;
    set(hpa, "status", "conditions", conditions);
    behavior_from_annotation(hpa)
}

fn v1_from_storage(hpa: &mut Members) {
    behavior_to_annotation(hpa);
    // In the spec, the first CPU utilization target moves to v1's field, and leaves the list.
    let mut metrics = take_list(hpa, "spec", "metrics");
    let is_cpu =
        |metric: &Value| metric["type"] == "Resource" && metric["resource"]["name"] == "cpu";
    let target_percent =
        |metric: &Value| metric["resource"]["target"]["averageUtilization"].clone();
    let cpu_index = metrics
        .iter()
        .position(|metric| is_cpu(metric) && !target_percent(metric).is_null());
    let cpu_metric = cpu_index.map(|at| metrics.remove(at));
    let cpu_target = cpu_metric.as_ref().map(target_percent);
    set(hpa, "spec", "targetCPUUtilizationPercentage", cpu_target);
    flatten_metrics(&mut metrics, SPEC_MOVES);
    annotate_list(hpa, METRICS, metrics);

    // In the status, the last CPU metric is copied to v1's field, and also stays in the list.
    let mut current = take_list(hpa, "status", "currentMetrics");
    let percent = current
        .iter()
        .rfind(|metric| is_cpu(metric))
        .map(|metric| metric["resource"]["current"]["averageUtilization"].clone());
    set(hpa, "status", "currentCPUUtilizationPercentage", percent);
    flatten_metrics(&mut current, STATUS_MOVES);
    annotate_list(hpa, CURRENT_METRICS, current);
    let conditions = take_list(hpa, "status", "conditions");
    annotate_list(hpa, CONDITIONS, conditions);
}

fn v2beta1_to_storage(hpa: &mut Members) -> Result<(), ConversionError> {
    nest_metrics(list(hpa, "spec", "metrics"), SPEC_MOVES);
    nest_metrics(list(hpa, "status", "currentMetrics"), STATUS_MOVES);
    behavior_from_annotation(hpa)
}

fn v2beta1_from_storage(hpa: &mut Members) {
    behavior_to_annotation(hpa);
    for (part, name, moves) in [
        ("spec", "metrics", SPEC_MOVES),
        ("status", "currentMetrics", STATUS_MOVES),
    ] {
        if let Some(metrics) = list(hpa, part, name) {
            flatten_metrics(metrics, moves);
        }
    }
}

fn list<'a>(hpa: &'a mut Members, part: &str, name: &str) -> Option<&'a mut Vec<Value>> {
    hpa.get_mut(part)?.get_mut(name)?.as_array_mut()
}

/// Removes and returns the list `hpa[part][name]`.
fn take_list(hpa: &mut Members, part: &str, name: &str) -> Vec<Value> {
    let part = hpa.get_mut(part).and_then(Value::as_object_mut);
    match part.and_then(|part| part.remove(name)) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

/// Sets `hpa[part][name]`, creating `part` if needed. Does nothing for `None` or null.
fn set(hpa: &mut Members, part: &str, name: &str, value: Option<Value>) {
    let Some(value) = value.filter(|value| !value.is_null()) else {
        return;
    };
    if let Value::Object(part) = hpa.entry(part).or_insert_with(|| json!({})) {
        part.insert(name.to_owned(), value);
    }
}

/// Removes an annotation and parses its value as JSON.
fn take_annotation(hpa: &mut Members, annotation: &str) -> Result<Option<Value>, ConversionError> {
    let Some(metadata) = hpa.get_mut("metadata").and_then(Value::as_object_mut) else {
        return Ok(None);
    };
    let Some(Value::Object(annotations)) = metadata.get_mut("annotations") else {
        return Ok(None);
    };
    let Some(text) = annotations.remove(annotation) else {
        return Ok(None);
    };
    if annotations.is_empty() {
        metadata.remove("annotations");
    }
    serde_json::from_str(text.as_str().unwrap_or_default())
        .map(Some)
        .map_err(|error| ConversionError::Annotation(annotation.to_owned(), error))
}

/// Stores a list in an annotation, unless it is empty.
fn annotate_list(hpa: &mut Members, annotation: &str, items: Vec<Value>) {
    if !items.is_empty() {
        annotate(hpa, annotation, &Value::Array(items));
    }
}

fn annotate(hpa: &mut Members, annotation: &str, value: &Value) {
    if let Value::Object(metadata) = hpa.entry("metadata").or_insert_with(|| json!({}))
        && let Value::Object(annotations) =
            metadata.entry("annotations").or_insert_with(|| json!({}))
    {
        annotations.insert(annotation.to_owned(), value.to_string().into());
    }
}

/// Moves the behavior annotation into the spec. Upstream capitalizes the keys in the annotation's
/// JSON, like the fields of its internal Go type, and accepts either case.
fn behavior_from_annotation(hpa: &mut Members) -> Result<(), ConversionError> {
    let mut behavior = take_annotation(hpa, BEHAVIOR)?;
    if let Some(behavior) = &mut behavior {
        recase(behavior, char::to_ascii_lowercase);
    }
    set(hpa, "spec", "behavior", behavior);
    Ok(())
}

fn behavior_to_annotation(hpa: &mut Members) {
    let spec = hpa.get_mut("spec").and_then(Value::as_object_mut);
    if let Some(mut behavior) = spec.and_then(|spec| spec.remove("behavior")) {
        recase(&mut behavior, char::to_ascii_uppercase);
        annotate(hpa, BEHAVIOR, &behavior);
    }
}

/// Applies `case` to the first letter of every key, recursively, and drops null fields.
fn recase(value: &mut Value, case: fn(&char) -> char) {
    match value {
        Value::Object(members) => {
            *members = std::mem::take(members)
                .into_iter()
                .filter(|(_, value)| !value.is_null())
                .map(|(name, mut value)| {
                    recase(&mut value, case);
                    let mut letters = name.chars();
                    let first = letters.next().map(|first| case(&first));
                    (first.into_iter().chain(letters).collect(), value)
                })
                .collect();
        }
        Value::Array(items) => items.iter_mut().for_each(|item| recase(item, case)),
        _ => {}
    }
}

/// Nests the flat fields of older metrics into v2's `metric`, `target` and `current`.
fn nest_metrics(metrics: Option<&mut Vec<Value>>, moves: Moves) {
    for (name, fields, source) in sources(metrics.into_iter().flatten(), moves) {
        // Remove all flat fields before inserting any. In an `object` metric, `target` is both a
        // flat field (v2's `describedObject`) and a member of v2.
        let found: Vec<_> = fields
            .iter()
            .filter_map(|(v2_path, flat_name)| Some((*v2_path, source.remove(*flat_name)?)))
            .collect();
        for (v2_path, value) in found {
            match v2_path.split_once('.') {
                Some((outer, inner)) => {
                    if let Value::Object(outer) = source.entry(outer).or_insert_with(|| json!({})) {
                        outer.insert(inner.to_owned(), value);
                    }
                }
                None => {
                    source.insert(v2_path.to_owned(), value);
                }
            }
        }
        if let Some(Value::Object(target)) = source.get_mut("target") {
            set_target_type(name, target);
        }
    }
}

/// Sets a target's `type`, which older versions imply by the fields that are present.
fn set_target_type(source: &str, target: &mut Members) {
    let has = |name: &str| target.get(name).is_some_and(|value| !value.is_null());
    let kind = match source {
        "resource" | "containerResource" if has("averageUtilization") => "Utilization",
        "object" if !has("averageValue") => "Value",
        "external" if has("value") => "Value",
        _ => "AverageValue",
    };
    // In the older versions, an `object` metric always has a target value. If the target is an
    // average, that value is only a placeholder of zero.
    if source == "object" && kind == "AverageValue" {
        target.remove("value");
    }
    target.insert("type".to_owned(), kind.into());
}

/// Flattens v2's metrics into the form of the older versions.
fn flatten_metrics(metrics: &mut [Value], moves: Moves) {
    for (_, fields, source) in sources(metrics.iter_mut(), moves) {
        let found: Vec<_> = fields
            .iter()
            .filter_map(|(v2_path, flat_name)| {
                let value = match v2_path.split_once('.') {
                    Some((outer, inner)) => source.get_mut(outer)?.as_object_mut()?.remove(inner),
                    None => source.remove(*v2_path),
                };
                Some(((*flat_name).to_owned(), value?))
            })
            .collect();
        for emptied in ["metric", "target", "current"] {
            source.remove(emptied);
        }
        source.extend(found);
    }
}

/// Yields the name, the moved fields and the JSON object of each metric's source.
fn sources<'a>(
    metrics: impl Iterator<Item = &'a mut Value>,
    moves: Moves,
) -> impl Iterator<Item = (&'static str, Fields, &'a mut Members)> {
    metrics
        .filter_map(Value::as_object_mut)
        .flat_map(|metric| metric.iter_mut())
        .filter_map(move |(name, source)| {
            let (name, fields) = moves.iter().find(|(known, _)| *known == name.as_str())?;
            Some((*name, *fields, source.as_object_mut()?))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::versions::{from_storage, to_storage};
    use crate::kinds::{ResourceType, by_kind};

    fn resource_type(version: &str) -> &'static ResourceType {
        by_kind("autoscaling", version, "HorizontalPodAutoscaler").unwrap()
    }

    fn stored(version: &str, mut object: Value) -> Value {
        to_storage(resource_type(version), &mut object).unwrap();
        object
    }

    fn full_v2_object() -> Value {
        json!({
            "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a", "annotations": {"mine": "1"}},
            "spec": {
                "scaleTargetRef": {"kind": "Deployment", "name": "a"}, "maxReplicas": 3,
                "metrics": [
                    {"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Mi"}}},
                    {"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "c", "target": {"type": "Utilization", "averageUtilization": 7}}},
                    {"type": "Pods", "pods": {"metric": {"name": "p", "selector": {"matchLabels": {"a": "b"}}}, "target": {"type": "AverageValue", "averageValue": "1k"}}},
                    {"type": "Object", "object": {"describedObject": {"kind": "Service", "name": "s"}, "metric": {"name": "o"}, "target": {"type": "Value", "value": "2"}}},
                    {"type": "External", "external": {"metric": {"name": "e", "selector": {"matchLabels": {"q": "1"}}}, "target": {"type": "AverageValue", "averageValue": "30"}}},
                    {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}}
                ],
                "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0, "policies": [{"type": "Pods", "value": 1, "periodSeconds": 60}]}}
            },
            "status": {
                "desiredReplicas": 2,
                "conditions": [{"type": "AbleToScale", "status": "True"}],
                "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 12, "averageValue": "24m"}}}]
            }
        })
    }

    #[test]
    fn a_round_trip_loses_nothing() {
        for version in ["v1", "v2beta1", "v2beta2"] {
            let mut object = full_v2_object();
            from_storage(resource_type(version), &mut object);
            assert_eq!(object["apiVersion"], format!("autoscaling/{version}"));
            assert_eq!(stored(version, object), full_v2_object(), "{version}");
        }
    }

    #[test]
    fn v1_has_cpu_fields_and_keeps_the_rest_in_annotations() {
        let mut object = full_v2_object();
        from_storage(resource_type("v1"), &mut object);
        let spec = json!({"scaleTargetRef": {"kind": "Deployment", "name": "a"}, "maxReplicas": 3, "targetCPUUtilizationPercentage": 50});
        assert_eq!(object["spec"], spec);
        assert_eq!(
            object["status"],
            json!({"desiredReplicas": 2, "currentCPUUtilizationPercentage": 12})
        );
        let annotation = |name: &str| object["metadata"]["annotations"][name].as_str().unwrap();
        assert_eq!(
            annotation(BEHAVIOR),
            r#"{"ScaleDown":{"Policies":[{"PeriodSeconds":60,"Type":"Pods","Value":1}],"StabilizationWindowSeconds":0}}"#
        );
        assert!(annotation(METRICS).contains(r#"{"object":{"metricName":"o","target":{"kind":"Service","name":"s"},"targetValue":"2"},"type":"Object"}"#));
        // The conversion adds no fields, because server-side apply also converts partial objects.
        assert_eq!(
            stored("v1", json!({"spec": {"minReplicas": 2}}))["spec"],
            json!({"minReplicas": 2})
        );
        let mut broken = json!({"metadata": {"annotations": {METRICS: "["}}});
        assert!(
            to_storage(resource_type("v1"), &mut broken)
                .unwrap_err()
                .to_string()
                .starts_with("metadata.annotations[autoscaling.alpha")
        );
    }

    #[test]
    fn the_type_of_a_v2beta1_target_is_inferred_from_its_fields() {
        let metric = |source: &str, value: Value| {
            stored("v2beta1", json!({"spec": {"metrics": [{source: value}]}}))["spec"]["metrics"][0]
                [source]["target"]
                .clone()
        };
        for (source, old, new) in [
            (
                "object",
                json!({"target": {"kind": "Service"}, "targetValue": 100}),
                json!({"type": "Value", "value": 100}),
            ),
            (
                "object",
                json!({"targetValue": "0", "averageValue": "5"}),
                json!({"type": "AverageValue", "averageValue": "5"}),
            ),
            (
                "external",
                json!({"targetValue": "1"}),
                json!({"type": "Value", "value": "1"}),
            ),
            (
                "external",
                json!({"targetAverageValue": "1"}),
                json!({"type": "AverageValue", "averageValue": "1"}),
            ),
            (
                "pods",
                json!({"metricName": "m", "targetAverageValue": "1"}),
                json!({"type": "AverageValue", "averageValue": "1"}),
            ),
            (
                "resource",
                json!({"name": "cpu", "targetAverageUtilization": 5}),
                json!({"type": "Utilization", "averageUtilization": 5}),
            ),
        ] {
            assert_eq!(metric(source, old), new, "{source}");
        }
    }
}
