//! Computes the replica count that one metric of an autoscaler proposes, and the metric's status.
//! The formula depends on the metric's source and on the type of its target.
//!
//! Follows `computeStatusFor*Metric` of `pkg/controller/podautoscaler/horizontal.go`.

use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricStatus, MetricSpec, MetricStatus, MetricTarget,
    MetricValueStatus, ObjectMetricStatus, PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Amount;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use caravel_api::quantity::Quantity;

use super::pods::Samples;
use crate::autoscaling::replicas::{Proposal, ReplicaCalculator};

/// A metric as the API returned it.
#[derive(Clone, Debug, PartialEq)]
pub enum Reading {
    Pods(Samples),
    /// One value, or the sum of several, in thousandths.
    Value(i64),
}

/// A metric's proposed replica count, with the metric's description and status.
#[derive(Clone, Debug, PartialEq)]
pub struct Measured {
    pub replicas: i32,
    /// The metric's description in conditions and Events.
    pub name: String,
    pub status: MetricStatus,
    /// The measured value divided by the target.
    pub ratio: f64,
    /// The names of the pods that have load, which a scale-down should delete last.
    pub loaded: Vec<String>,
}

/// The reason why a metric proposes no replica count.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricError {
    /// The reason of the condition and of the Event, such as `FailedGetResourceMetric`.
    pub reason: &'static str,
    pub message: String,
    /// `message` with a prefix that says which metric failed. It is used in the Event that reports
    /// the failure of the whole computation.
    pub context: String,
}

/// The failure reason for a metric's type, and the prefix of [`MetricError::context`].
fn reason_and_prefix(spec: &MetricSpec) -> (&'static str, String) {
    match spec.type_.as_str() {
        "Object" => (
            "FailedGetObjectMetric",
            "failed to get object metric value: ".to_owned(),
        ),
        "Pods" => (
            "FailedGetPodsMetric",
            "failed to get pods metric value: ".to_owned(),
        ),
        "Resource" => {
            let name = spec.resource.as_ref().map_or("", |source| &source.name);
            (
                "FailedGetResourceMetric",
                format!("failed to get {name} resource metric value: "),
            )
        }
        "ContainerResource" => {
            let name = spec
                .container_resource
                .as_ref()
                .map_or("", |source| &source.container);
            (
                "FailedGetContainerResourceMetric",
                format!("failed to get {name} container metric value: "),
            )
        }
        "External" => {
            let name = spec
                .external
                .as_ref()
                .map_or("", |source| &source.metric.name);
            (
                "FailedGetExternalMetric",
                format!("failed to get {name} external metric value: "),
            )
        }
        _ => ("InvalidMetricSourceType", String::new()),
    }
}

/// The second prefix that upstream's Event has for an Object or External metric. It follows the
/// prefix from [`reason_and_prefix`].
fn second_prefix(spec: &MetricSpec) -> String {
    match (&spec.object, &spec.external) {
        (Some(source), _) if source.target.type_ == "AverageValue" => {
            format!("failed to get {} object metric: ", source.metric.name)
        }
        (_, Some(source)) if source.target.average_value.is_some() => {
            format!("failed to get {} external metric: ", source.metric.name)
        }
        (_, Some(source)) => format!("failed to get external metric {}: ", source.metric.name),
        _ => String::new(),
    }
}

/// Computes a metric's proposed replica count from its reading.
pub fn measure(
    spec: &MetricSpec,
    reading: &Result<Reading, String>,
    calculator: &ReplicaCalculator<'_>,
) -> Result<Measured, MetricError> {
    let result = match spec.type_.as_str() {
        "Resource" => resource(spec, reading, calculator),
        "ContainerResource" => container_resource(spec, reading, calculator),
        "Pods" => pods(spec, reading, calculator),
        "Object" => object(spec, reading, calculator),
        "External" => external(spec, reading, calculator),
        other => Err(format!("unknown metric source type {other:?}")),
    };
    result.map_err(|message| {
        let (reason, prefix) = reason_and_prefix(spec);
        MetricError {
            reason,
            context: format!("{prefix}{}{message}", second_prefix(spec)),
            message,
        }
    })
}

const NO_SOURCE: &str = "the metric has no source of its type";

fn samples(reading: &Result<Reading, String>) -> Result<Samples, String> {
    match reading {
        Ok(Reading::Pods(samples)) => Ok(samples.clone()),
        Ok(Reading::Value(_)) => {
            Err("expected a value for each pod, but got a single value".to_owned())
        }
        Err(error) => Err(error.clone()),
    }
}

fn value(reading: &Result<Reading, String>) -> Result<i64, String> {
    match reading {
        Ok(Reading::Value(value)) => Ok(*value),
        Ok(Reading::Pods(_)) => {
            Err("expected a single value, but got a value for each pod".to_owned())
        }
        Err(error) => Err(error.clone()),
    }
}

/// Computes the proposal for a Resource or ContainerResource metric, and the metric's description.
fn propose_for_resource(
    name: &str,
    container: Option<&str>,
    target: &MetricTarget,
    reading: &Result<Reading, String>,
    calculator: &ReplicaCalculator<'_>,
) -> Result<(Proposal, String), String> {
    if let Some(average) = &target.average_value {
        let found = samples(reading)
            .and_then(|samples| calculator.by_average(samples, name, milli(average)));
        let proposal = found.map_err(|error| format!("failed to get {name} usage: {error}"))?;
        return Ok((proposal, format!("{name} resource")));
    }
    let Some(percent) = target.average_utilization else {
        return Err("invalid resource metric source: neither an average utilization target nor an average value (usage) target was set".to_owned());
    };
    let found = samples(reading)
        .and_then(|samples| calculator.by_utilization(samples, name, container, percent));
    let proposal = found.map_err(|error| format!("failed to get {name} utilization: {error}"))?;
    let scope = if container.is_some() {
        "container resource"
    } else {
        "resource"
    };
    Ok((
        proposal,
        format!("{name} {scope} utilization (percentage of request)"),
    ))
}

fn resource(
    spec: &MetricSpec,
    reading: &Result<Reading, String>,
    calculator: &ReplicaCalculator<'_>,
) -> Result<Measured, String> {
    let source = spec.resource.as_ref().ok_or(NO_SOURCE)?;
    let (proposal, description) =
        propose_for_resource(&source.name, None, &source.target, reading, calculator)?;
    let status = ResourceMetricStatus {
        name: source.name.clone(),
        current: resource_average(&source.name, &proposal),
    };
    Ok(measured(
        &proposal,
        description,
        |metric_status| metric_status.resource = Some(status),
        spec,
    ))
}

fn container_resource(
    spec: &MetricSpec,
    reading: &Result<Reading, String>,
    calculator: &ReplicaCalculator<'_>,
) -> Result<Measured, String> {
    let source = spec.container_resource.as_ref().ok_or(NO_SOURCE)?;
    let container = Some(source.container.as_str());
    let (proposal, description) =
        propose_for_resource(&source.name, container, &source.target, reading, calculator)?;
    let status = ContainerResourceMetricStatus {
        container: source.container.clone(),
        name: source.name.clone(),
        current: resource_average(&source.name, &proposal),
    };
    Ok(measured(
        &proposal,
        description,
        |metric_status| metric_status.container_resource = Some(status),
        spec,
    ))
}

fn pods(
    spec: &MetricSpec,
    reading: &Result<Reading, String>,
    calculator: &ReplicaCalculator<'_>,
) -> Result<Measured, String> {
    let source = spec.pods.as_ref().ok_or(NO_SOURCE)?;
    let target = source
        .target
        .average_value
        .as_ref()
        .ok_or("the target has no average value")?;
    // A custom metric has no resource name.
    let proposal = calculator.by_average(samples(reading)?, "", milli(target))?;
    let status = PodsMetricStatus {
        metric: source.metric.clone(),
        current: average(&proposal),
    };
    let name = format!("pods metric {}", source.metric.name);
    Ok(measured(
        &proposal,
        name,
        |metric_status| metric_status.pods = Some(status),
        spec,
    ))
}

fn object(
    spec: &MetricSpec,
    reading: &Result<Reading, String>,
    calculator: &ReplicaCalculator<'_>,
) -> Result<Measured, String> {
    let source = spec.object.as_ref().ok_or(NO_SOURCE)?;
    let (metric, target) = (&source.metric, &source.target);
    let (proposal, current, name) = match (target.type_.as_str(), &target.value, &target.average_value) {
        ("Value", Some(target), _) => {
            let proposal = calculator.by_value(value(reading)?, milli(target))?;
            let current = total_value(&proposal);
            (proposal, current, format!("{} metric {}", source.described_object.kind, metric.name))
        }
        ("AverageValue", _, Some(target)) => {
            // `by_share` divides the value among the pods, and compares each pod's share.
            let proposal = calculator.by_share(value(reading)?, milli(target));
            let current = average(&proposal);
            // Upstream describes this Object metric as "external" too.
            (proposal, current, format!("external metric {}({})", metric.name, go_style_selector(metric.selector.as_ref())))
        }
        _ => return Err("invalid object metric source: neither a value target nor an average value target was set".to_owned()),
    };
    let status = ObjectMetricStatus {
        current,
        described_object: source.described_object.clone(),
        metric: metric.clone(),
    };
    Ok(measured(
        &proposal,
        name,
        |metric_status| metric_status.object = Some(status),
        spec,
    ))
}

fn external(
    spec: &MetricSpec,
    reading: &Result<Reading, String>,
    calculator: &ReplicaCalculator<'_>,
) -> Result<Measured, String> {
    let source = spec.external.as_ref().ok_or(NO_SOURCE)?;
    let (metric, target) = (&source.metric, &source.target);
    let (proposal, current) = if let Some(target) = &target.average_value {
        let proposal = calculator.by_share(value(reading)?, milli(target));
        let current = average(&proposal);
        (proposal, current)
    } else if let Some(target) = &target.value {
        let proposal = calculator.by_value(value(reading)?, milli(target))?;
        let current = total_value(&proposal);
        (proposal, current)
    } else {
        return Err("invalid external metric source: neither a value target nor an average value target was set".to_owned());
    };
    let status = ExternalMetricStatus {
        current,
        metric: metric.clone(),
    };
    let name = format!(
        "external metric {}({})",
        metric.name,
        go_style_selector(metric.selector.as_ref())
    );
    Ok(measured(
        &proposal,
        name,
        |metric_status| metric_status.external = Some(status),
        spec,
    ))
}

/// Builds the result for a proposal. `fill` sets the status field that belongs to the metric's
/// type.
fn measured(
    proposal: &Proposal,
    name: String,
    fill: impl FnOnce(&mut MetricStatus),
    spec: &MetricSpec,
) -> Measured {
    let mut status = MetricStatus {
        type_: spec.type_.clone(),
        ..MetricStatus::default()
    };
    fill(&mut status);
    Measured {
        replicas: proposal.replicas,
        name,
        status,
        ratio: proposal.ratio,
        loaded: proposal.loaded.clone(),
    }
}

fn milli(amount: &Amount) -> i64 {
    Quantity::parse(&amount.0).map_or(0, |amount| amount.milli())
}

fn amount(milli: i64) -> Option<Amount> {
    Some(Amount(Quantity::from_milli(milli).canonical()))
}

fn average(proposal: &Proposal) -> MetricValueStatus {
    MetricValueStatus {
        average_value: amount(proposal.usage),
        average_utilization: proposal.utilization,
        value: None,
    }
}

/// As [`average`], but whole bytes of memory are shown with a binary suffix, such as `64Mi`.
fn resource_average(resource: &str, proposal: &Proposal) -> MetricValueStatus {
    let mut status = average(proposal);
    if resource == "memory" && proposal.usage % 1000 == 0 {
        status.average_value = Some(Amount(
            Quantity::from_bytes(proposal.usage / 1000).canonical(),
        ));
    }
    status
}

fn total_value(proposal: &Proposal) -> MetricValueStatus {
    MetricValueStatus {
        value: amount(proposal.usage),
        ..MetricValueStatus::default()
    }
}

/// Formats a metric's selector as Go prints it, to match upstream's messages.
pub fn go_style_selector(selector: Option<&LabelSelector>) -> String {
    let Some(selector) = selector else {
        return "nil".to_owned();
    };
    let labels = selector.match_labels.iter().flatten();
    let labels: String = labels
        .map(|(key, value)| format!("{key}: {value},"))
        .collect();
    let expressions = selector.match_expressions.iter().flatten();
    let expressions: String = expressions
        .map(|requirement| {
            let values = requirement.values.as_deref().unwrap_or_default().join(" ");
            format!(
                "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
                requirement.key, requirement.operator
            )
        })
        .collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
}
