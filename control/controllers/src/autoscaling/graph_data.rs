//! Extracts what the web UI plots for a HorizontalPodAutoscaler from its spec and status: each
//! metric's value and target, and a one-sentence reason for the current size.

use caravel_api::quantity::Quantity;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscalerStatus, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;

use super::limits::STABILIZED;

const MAX_NAME_CHARS: usize = 120;
const NO_UNIT: &str = "";

/// One metric's current value and its target, in the same unit.
#[derive(Debug, PartialEq)]
pub(super) struct Plotted {
    pub name: String,
    /// `percent`, `cores`, `bytes`, or empty.
    pub unit: &'static str,
    /// `None` if the metric could not be read.
    pub value: Option<f32>,
    pub target: f32,
}

/// The parts of a metric's spec that every type of metric has.
struct Definition<'a> {
    name: String,
    /// The unit of absolute values.
    unit: &'static str,
    target: &'a MetricTarget,
}

/// Pairs a metric's target with the current value of the same type: an average, a utilization or a
/// total. Returns `None` if the spec has no valid target.
pub(super) fn metric(spec: &MetricSpec, status: Option<&MetricStatus>) -> Option<Plotted> {
    let Definition { name, unit, target } = definition(spec)?;
    let name = name.chars().take(MAX_NAME_CHARS).collect();
    let current = status.and_then(current_values);
    let plotted = if let Some(average) = &target.average_value {
        Plotted {
            name,
            unit,
            value: current.and_then(|current| number(current.average_value.as_ref()?)),
            target: number(average)?,
        }
    } else if let Some(target_percent) = target.average_utilization {
        let current_percent = current.and_then(|current| current.average_utilization);
        Plotted {
            name,
            unit: "percent",
            value: current_percent.map(|percent| percent as f32),
            target: target_percent as f32,
        }
    } else {
        let total = target.value.as_ref()?;
        Plotted {
            name,
            unit,
            value: current.and_then(|current| number(current.value.as_ref()?)),
            target: number(total)?,
        }
    };
    Some(plotted)
}

fn definition(spec: &MetricSpec) -> Option<Definition<'_>> {
    let (name, unit, target) = if let Some(source) = &spec.resource {
        (source.name.clone(), unit_of(&source.name), &source.target)
    } else if let Some(source) = &spec.container_resource {
        let name = format!("{} of container {}", source.name, source.container);
        (name, unit_of(&source.name), &source.target)
    } else if let Some(source) = &spec.pods {
        (source.metric.name.clone(), NO_UNIT, &source.target)
    } else if let Some(source) = &spec.object {
        let object = &source.described_object;
        let name = format!("{} of {}/{}", source.metric.name, object.kind, object.name);
        (name, NO_UNIT, &source.target)
    } else {
        let source = spec.external.as_ref()?;
        (source.metric.name.clone(), NO_UNIT, &source.target)
    };
    Some(Definition { name, unit, target })
}

fn unit_of(resource: &str) -> &'static str {
    match resource {
        "cpu" => "cores",
        "memory" => "bytes",
        _ => NO_UNIT,
    }
}

fn current_values(status: &MetricStatus) -> Option<&MetricValueStatus> {
    if let Some(source) = &status.resource {
        Some(&source.current)
    } else if let Some(source) = &status.container_resource {
        Some(&source.current)
    } else if let Some(source) = &status.pods {
        Some(&source.current)
    } else if let Some(source) = &status.object {
        Some(&source.current)
    } else {
        status.external.as_ref().map(|source| &source.current)
    }
}

fn number(text: &QuantityText) -> Option<f32> {
    let quantity = Quantity::parse(&text.0).ok()?;
    Some((quantity.nanos() as f64 / 1e9) as f32)
}

/// Returns a sentence that explains a rescale, given its `rescale_cause`. If there was no rescale,
/// the sentence says why the size did not change.
pub(super) fn reason(
    status: &HorizontalPodAutoscalerStatus,
    rescale_cause: Option<&str>,
) -> String {
    let condition = |type_: &str| {
        let mut conditions = status.conditions.iter().flatten();
        conditions.find(|found| found.type_ == type_)
    };
    let message_if = |type_: &str, wanted_status: &str| {
        let found = condition(type_)?;
        if found.status != wanted_status || found.reason.is_none() {
            return None;
        }
        found.message.as_deref()
    };
    let failed = message_if("AbleToScale", "False");
    let inactive = message_if("ScalingActive", "False");
    let limited = message_if("ScalingLimited", "True");
    let stabilized = condition("AbleToScale")
        .filter(|found| {
            found
                .reason
                .as_deref()
                .is_some_and(|reason| STABILIZED.contains(&reason))
        })
        .and_then(|found| found.message.as_deref());
    match (rescale_cause, limited) {
        (Some(cause), Some(limited)) => format!("{cause}; {limited}"),
        (Some(cause), None) => cause.to_owned(),
        (None, _) => {
            let obstacle = failed.or(inactive).or(limited).or(stabilized);
            obstacle
                .unwrap_or("the metrics recommend the current number of replicas")
                .to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
    use serde_json::{Value, json};

    fn autoscaler(metrics: Value, status: Value) -> HorizontalPodAutoscaler {
        let spec = json!({"scaleTargetRef": {"kind": "", "name": ""}, "maxReplicas": 1, "metrics": metrics});
        caravel_codec::from_value(&json!({"spec": spec, "status": status})).unwrap()
    }

    #[test]
    fn each_target_is_plotted_against_the_value_of_its_type() {
        let current = json!({"averageUtilization": 80, "averageValue": "250m", "value": "2k"});
        let object = json!({"kind": "Service", "name": "web"});
        // `expected` has the plot's name, its unit, the current value and the target.
        for (kind, target, expected) in [
            (
                "resource",
                json!({"averageUtilization": 50}),
                ("cpu", "percent", 80.0, 50.0),
            ),
            (
                "resource",
                json!({"averageValue": "500m"}),
                ("cpu", "cores", 0.25, 0.5),
            ),
            ("pods", json!({"averageValue": "1"}), ("rps", "", 0.25, 1.0)),
            (
                "object",
                json!({"value": "4"}),
                ("rps of Service/web", "", 2000.0, 4.0),
            ),
        ] {
            let source = json!({"type": "", kind: {
                "name": "cpu", "metric": {"name": "rps"}, "describedObject": object, "target": target, "current": current,
            }});
            let hpa = autoscaler(json!([source]), json!({"currentMetrics": [source]}));
            let spec = hpa.spec.metrics.unwrap().remove(0);
            let status = hpa.status.unwrap().current_metrics.unwrap().remove(0);
            let plotted = metric(&spec, Some(&status)).unwrap();
            assert_eq!(
                (
                    &*plotted.name,
                    plotted.unit,
                    plotted.value.unwrap(),
                    plotted.target
                ),
                expected
            );
            assert_eq!(
                metric(&spec, Some(&MetricStatus::default())).unwrap().value,
                None
            );
        }
    }

    #[test]
    fn the_most_specific_condition_is_the_reason() {
        // Each condition is a type, a status and a reason. The reason also serves as its message.
        let limited = ("ScalingLimited", "True", "TooManyReplicas");
        let stabilized = ("AbleToScale", "True", "ScaleDownStabilized");
        let inactive = ("ScalingActive", "False", "FailedGetResourceMetric");
        for (conditions, rescale_cause, expected) in [
            (
                vec![limited],
                Some("cpu above target"),
                "cpu above target; TooManyReplicas",
            ),
            (vec![stabilized], None, "ScaleDownStabilized"),
            (vec![limited, stabilized], None, "TooManyReplicas"),
            (
                vec![limited, stabilized, inactive],
                None,
                "FailedGetResourceMetric",
            ),
            (
                vec![],
                None,
                "the metrics recommend the current number of replicas",
            ),
        ] {
            let conditions = conditions
                .iter()
                .map(|(type_, status, reason)| json!({"type": type_, "status": status, "reason": reason, "message": reason}));
            let status =
                json!({"desiredReplicas": 1, "conditions": conditions.collect::<Vec<_>>()});
            assert_eq!(
                reason(
                    &autoscaler(json!([]), status).status.unwrap(),
                    rescale_cause
                ),
                expected
            );
        }
    }
}
