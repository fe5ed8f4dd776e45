//! Extracts what the web UI plots for a HorizontalPodAutoscaler from its spec and status: each
//! metric's value and target, and a one-sentence reason for the current size.

use caravel_api::quantity::Quantity;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscalerStatus, MetricSpec, MetricStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;

use super::limits::STABILIZED;

const MAX_NAME_CHARS: usize = 120;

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

pub(super) fn metric(spec: &MetricSpec, status: Option<&MetricStatus>) -> Option<Plotted> {
    // `name` is the label of the plot. `resource` is empty unless this is a resource metric.
    let (name, resource, target) = if let Some(source) = &spec.resource {
        (source.name.clone(), &*source.name, &source.target)
    } else if let Some(source) = &spec.container_resource {
        (
            format!("{} of container {}", source.name, source.container),
            &*source.name,
            &source.target,
        )
    } else if let Some(source) = &spec.pods {
        (source.metric.name.clone(), "", &source.target)
    } else if let Some(source) = &spec.object {
        let (metric, of) = (&source.metric.name, &source.described_object);
        (
            format!("{metric} of {}/{}", of.kind, of.name),
            "",
            &source.target,
        )
    } else {
        let source = spec.external.as_ref()?;
        (source.metric.name.clone(), "", &source.target)
    };
    let current = status.and_then(|status| {
        (status.resource.as_ref().map(|status| &status.current))
            .or(status
                .container_resource
                .as_ref()
                .map(|status| &status.current))
            .or(status.pods.as_ref().map(|status| &status.current))
            .or(status.object.as_ref().map(|status| &status.current))
            .or(status.external.as_ref().map(|status| &status.current))
    });
    let unit = match resource {
        "cpu" => "cores",
        "memory" => "bytes",
        _ => "",
    };
    let (unit, value, target) = match (&target.average_value, target.average_utilization) {
        (Some(average), _) => (
            unit,
            current.and_then(|current| number(current.average_value.as_ref()?)),
            number(average)?,
        ),
        (None, Some(percent)) => (
            "percent",
            current.and_then(|current| Some(current.average_utilization? as f32)),
            percent as f32,
        ),
        (None, None) => (
            unit,
            current.and_then(|current| number(current.value.as_ref()?)),
            number(target.value.as_ref()?)?,
        ),
    };
    let name = name.chars().take(MAX_NAME_CHARS).collect();
    Some(Plotted {
        name,
        unit,
        value,
        target,
    })
}

fn number(text: &QuantityText) -> Option<f32> {
    Some((Quantity::parse(&text.0).ok()?.nanos() as f64 / 1e9) as f32)
}

/// Returns a sentence that explains a decision. `why` is the reason for the rescale, if there was
/// one. If `why` is `None`, the sentence says why the size did not change.
pub(super) fn reason(status: &HorizontalPodAutoscalerStatus, why: Option<&str>) -> String {
    // Returns the message of the condition `kind`, if its status and reason satisfy `holds`.
    let message = |kind: &str, holds: &dyn Fn(&str, &str) -> bool| {
        let mut conditions = status.conditions.iter().flatten();
        let found = conditions.find(|condition| condition.type_ == kind)?;
        holds(&found.status, found.reason.as_deref()?).then_some(found.message.as_deref()?)
    };
    let failed = message("AbleToScale", &|status, _| status == "False");
    let inactive = message("ScalingActive", &|status, _| status == "False");
    let stabilized = message("AbleToScale", &|_, reason| STABILIZED.contains(&reason));
    let limited = message("ScalingLimited", &|status, _| status == "True");
    match (why, limited) {
        (Some(why), Some(limited)) => format!("{why}; {limited}"),
        (Some(why), None) => why.to_owned(),
        (None, _) => (failed.or(inactive).or(limited).or(stabilized))
            .unwrap_or("the metrics recommend the current number of replicas")
            .to_owned(),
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
        for (conditions, why, expected) in [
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
                .map(|condition| json!({"type": condition.0, "status": condition.1, "reason": condition.2, "message": condition.2}));
            let status =
                json!({"desiredReplicas": 1, "conditions": conditions.collect::<Vec<_>>()});
            assert_eq!(
                reason(&autoscaler(json!([]), status).status.unwrap(), why),
                expected
            );
        }
    }
}
