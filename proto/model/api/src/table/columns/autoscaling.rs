//! The `kubectl get` columns of HorizontalPodAutoscalers. The Targets column shows the first two
//! metrics as current value and target, such as `cpu: 12%/50%`.

use serde_json::Value;

use crate::table::printer::{
    AGE, Column, NAME, Printer, Printers, age, list_at, name, number_at, text_at, value_at,
};

pub(crate) const PRINTERS: Printers = &[("autoscaling", "HorizontalPodAutoscaler", &AUTOSCALER)];

/// How many metrics are shown before `+ N more...`.
const MAX_SHOWN_METRICS: usize = 2;

const AUTOSCALER: Printer = Printer {
    columns: &[
        NAME,
        Column::text(
            "Reference",
            "scaleTargetRef points to the target resource to scale, and is used to the pods for which metrics should be collected, as well as to actually change the replica count.",
        ),
        Column::text(
            "Targets",
            "metrics contains the specifications for which to use to calculate the desired replica count (the maximum replica count across all metrics will be used).",
        ),
        Column::text(
            "MinPods",
            "minReplicas is the lower limit for the number of replicas to which the autoscaler can scale down.",
        ),
        Column::text(
            "MaxPods",
            "maxReplicas is the upper limit for the number of replicas to which the autoscaler can scale up.",
        ),
        Column::text(
            "Replicas",
            "currentReplicas is current number of replicas of pods managed by this autoscaler, as last seen by the autoscaler.",
        ),
        AGE,
    ],
    cells: |object, now| {
        let target = value_at(object, "spec.scaleTargetRef");
        let min = value_at(object, "spec.minReplicas").as_i64();
        vec![
            name(object),
            format!("{}/{}", text_at(target, "kind"), text_at(target, "name")).into(),
            metrics(object).into(),
            min.map_or_else(|| "<unset>".to_owned(), |min| min.to_string())
                .into(),
            number_at(object, "spec.maxReplicas").into(),
            number_at(object, "status.currentReplicas").into(),
            age(object, now),
        ]
    },
};

fn metrics(object: &Value) -> String {
    let specs = list_at(object, "spec.metrics");
    let statuses = list_at(object, "status.currentMetrics");
    if specs.is_empty() {
        return "<none>".to_owned();
    }
    let shown = specs.iter().enumerate().take(MAX_SHOWN_METRICS);
    let shown: Vec<String> = shown
        .map(|(index, spec)| metric(spec, statuses.get(index).unwrap_or(&Value::Null)))
        .collect();
    let shown = shown.join(", ");
    match specs.len().saturating_sub(MAX_SHOWN_METRICS) {
        0 => shown,
        more => format!("{shown} + {more} more..."),
    }
}

fn metric(spec: &Value, status: &Value) -> String {
    let source = match text_at(spec, "type") {
        "Resource" => "resource",
        "ContainerResource" => "containerResource",
        "Pods" => "pods",
        "Object" => "object",
        "External" => "external",
        _ => return "<unknown type>".to_owned(),
    };
    let (target, current) = (&spec[source]["target"], &status[source]["current"]);
    let is_resource = matches!(source, "resource" | "containerResource");
    let current_and_target = |field: &str| {
        let amount = |value: &Value, missing: &str| match value {
            Value::String(text) => text.clone(),
            Value::Number(percent) => format!("{percent}%"),
            _ => missing.to_owned(),
        };
        let (current, target) = (&current[field], &target[field]);
        format!(
            "{}/{}",
            amount(current, "<unknown>"),
            amount(target, "<auto>")
        )
    };
    let has_average_value = !target["averageValue"].is_null();
    match (is_resource, has_average_value) {
        (true, true) => format!(
            "{}: {}",
            text_at(&spec[source], "name"),
            current_and_target("averageValue")
        ),
        (true, false) => format!(
            "{}: {}",
            text_at(&spec[source], "name"),
            current_and_target("averageUtilization")
        ),
        (false, true) if source == "pods" => current_and_target("averageValue"),
        (false, true) => format!("{} (avg)", current_and_target("averageValue")),
        (false, false) => current_and_target("value"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_targets_column_is_formatted_as_in_upstream() {
        let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"averageUtilization": 50}}});
        let memory = json!({"type": "Resource", "resource": {"name": "memory", "target": {"averageValue": "200Mi"}}});
        let pods = json!({"type": "Pods", "pods": {"target": {"averageValue": "1k"}}});
        let queue = json!({"type": "External", "external": {"target": {"averageValue": "30"}}});
        let route = json!({"type": "Object", "object": {"target": {"value": "10k"}}});
        let cpu_status = json!([{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 12, "averageValue": "24m"}}}]);
        for (specs, current, want) in [
            (json!([]), json!([]), "<none>"),
            (json!([cpu]), json!([]), "cpu: <unknown>/50%"),
            (
                json!([cpu, memory]),
                cpu_status.clone(),
                "cpu: 12%/50%, memory: <unknown>/200Mi",
            ),
            (
                json!([cpu, memory, pods]),
                cpu_status,
                "cpu: 12%/50%, memory: <unknown>/200Mi + 1 more...",
            ),
            (
                json!([pods, queue]),
                json!([{"pods": {"current": {"averageValue": "500m"}}}]),
                "500m/1k, <unknown>/30 (avg)",
            ),
            (
                json!([route]),
                json!([{"object": {"current": {"value": "5"}}}]),
                "5/10k",
            ),
        ] {
            let object = json!({"spec": {"metrics": specs}, "status": {"currentMetrics": current}});
            assert_eq!(metrics(&object), want);
        }
    }
}
