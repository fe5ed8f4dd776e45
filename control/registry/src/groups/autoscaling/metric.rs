//! Validates one metric of a HorizontalPodAutoscaler, and normalises its quantities. A metric must
//! set exactly the source field that its `type` names, with a target that suits that source.
//!
//! Follows `pkg/apis/autoscaling/validation/validation.go` (`validateMetricSpec`).

use caravel_api::names;
use k8s_openapi::api::autoscaling::v2::{MetricIdentifier, MetricSpec, MetricStatus, MetricTarget};

use super::horizontal_pod_autoscaler::{GroupRule, reference as validate_reference};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::quantities;

const TYPES: [&str; 5] = [
    "ContainerResource",
    "External",
    "Object",
    "Pods",
    "Resource",
];

/// Returns the target of each source that is set.
pub(super) fn targets(spec: &MetricSpec) -> impl Iterator<Item = &MetricTarget> {
    [
        spec.object.as_ref().map(|source| &source.target),
        spec.external.as_ref().map(|source| &source.target),
        spec.pods.as_ref().map(|source| &source.target),
        spec.resource.as_ref().map(|source| &source.target),
        spec.container_resource
            .as_ref()
            .map(|source| &source.target),
    ]
    .into_iter()
    .flatten()
}

/// Rewrites the quantities of a metric's current value in canonical form.
pub(super) fn normalise_status(status: &mut MetricStatus) {
    let values = [
        status.object.as_mut().map(|source| &mut source.current),
        status.external.as_mut().map(|source| &mut source.current),
        status.pods.as_mut().map(|source| &mut source.current),
        status.resource.as_mut().map(|source| &mut source.current),
        status
            .container_resource
            .as_mut()
            .map(|source| &mut source.current),
    ];
    let amounts = values.into_iter().flatten();
    let amounts = amounts.flat_map(|current| [&mut current.value, &mut current.average_value]);
    amounts.flatten().for_each(quantities::normalise_one);
}

/// Rewrites the quantities of a metric's target in canonical form.
pub(super) fn normalise(spec: &mut MetricSpec) {
    let targets = [
        spec.object.as_mut().map(|source| &mut source.target),
        spec.external.as_mut().map(|source| &mut source.target),
        spec.pods.as_mut().map(|source| &mut source.target),
        spec.resource.as_mut().map(|source| &mut source.target),
        spec.container_resource
            .as_mut()
            .map(|source| &mut source.target),
    ];
    for target in targets.into_iter().flatten() {
        let amounts = [&mut target.value, &mut target.average_value];
        amounts
            .into_iter()
            .flatten()
            .for_each(quantities::normalise_one);
    }
}

/// Validates a metric. `group` says which API groups the `describedObject` of an Object metric may
/// have.
pub(super) fn validate(
    errors: &mut ErrorList,
    spec: &MetricSpec,
    at: &FieldPath,
    group: GroupRule,
) {
    let kind = spec.type_.as_str();
    if kind.is_empty() {
        errors.required(&at.child("type"), "must specify a metric source type");
    }
    if !TYPES.contains(&kind) {
        errors.not_supported(&at.child("type"), kind, &TYPES);
    }
    // Each source has its `type`, the name of its field, and whether that field is set.
    let sources = [
        ("Object", "object", spec.object.is_some()),
        ("External", "external", spec.external.is_some()),
        ("Pods", "pods", spec.pods.is_some()),
        ("Resource", "resource", spec.resource.is_some()),
        (
            "ContainerResource",
            "containerResource",
            spec.container_resource.is_some(),
        ),
    ];
    for (source_type, name, is_set) in sources {
        if source_type == kind && !is_set {
            let why = "must populate information for the given metric source";
            errors.required(&at.child(name), why);
        } else if source_type != kind && is_set && TYPES.contains(&kind) {
            let why = "must populate the given metric source only";
            errors.forbidden(&at.child(name), why);
        }
    }
    match kind {
        "Object" => {
            if let Some(source) = &spec.object {
                let at = at.child("object");
                validate_reference(
                    errors,
                    &source.described_object,
                    &at.child("describedObject"),
                    group,
                );
                validate_identifier(errors, &source.metric, &at);
                let missing_message = "must set either a target value or averageValue";
                validate_value_or_average(errors, &source.target, &at, missing_message);
            }
        }
        "External" => {
            if let Some(source) = &spec.external {
                let at = at.child("external");
                validate_identifier(errors, &source.metric, &at);
                let missing_message =
                    "must set either a target value for metric or a per-pod target";
                validate_value_or_average(errors, &source.target, &at, missing_message);
                if source.target.value.is_some() && source.target.average_value.is_some() {
                    let why = "may not set both a target value for metric and a per-pod target";
                    errors.forbidden(&at.child("target").child("value"), why);
                }
            }
        }
        "Pods" => {
            if let Some(source) = &spec.pods {
                let at = at.child("pods");
                validate_identifier(errors, &source.metric, &at);
                validate_target(errors, &source.target, &at);
                if source.target.average_value.is_none() {
                    let why = "must specify a positive target averageValue";
                    errors.required(&at.child("target").child("averageValue"), why);
                }
            }
        }
        "Resource" => {
            if let Some(source) = &spec.resource {
                let at = at.child("resource");
                validate_resource(errors, &source.name, &source.target, &at);
            }
        }
        "ContainerResource" => {
            if let Some(source) = &spec.container_resource {
                let at = at.child("containerResource");
                validate_resource(errors, &source.name, &source.target, &at);
                if source.container.is_empty() {
                    errors.required(&at.child("container"), "must specify a container");
                } else {
                    let faults = names::dns_label(&source.container);
                    errors.report_problems(&at.child("container"), &source.container, faults);
                }
            }
        }
        _ => {}
    }
}

fn validate_identifier(errors: &mut ErrorList, metric: &MetricIdentifier, at: &FieldPath) {
    let at = at.child("metric");
    let at = at.child("name");
    if metric.name.is_empty() {
        errors.required(&at, "must specify a metric name");
    } else {
        errors.report_problems(&at, &metric.name, names::path_segment(&metric.name));
    }
}

fn validate_value_or_average(
    errors: &mut ErrorList,
    metric_target: &MetricTarget,
    at: &FieldPath,
    missing_message: &str,
) {
    validate_target(errors, metric_target, at);
    if metric_target.value.is_none() && metric_target.average_value.is_none() {
        errors.required(&at.child("target").child("averageValue"), missing_message);
    }
}

fn validate_resource(
    errors: &mut ErrorList,
    name: &str,
    metric_target: &MetricTarget,
    at: &FieldPath,
) {
    if name.is_empty() {
        errors.required(&at.child("name"), "must specify a resource name");
    }
    validate_target(errors, metric_target, at);
    match (
        metric_target.average_utilization,
        &metric_target.average_value,
    ) {
        (None, None) => {
            let why = "must set either a target raw value or a target utilization";
            errors.required(&at.child("target").child("averageUtilization"), why);
        }
        (Some(_), Some(_)) => {
            let why = "may not set both a target raw value and a target utilization";
            errors.forbidden(&at.child("target").child("averageValue"), why);
        }
        _ => {}
    }
}

fn validate_target(errors: &mut ErrorList, target: &MetricTarget, at: &FieldPath) {
    let at = at.child("target");
    let kind = target.type_.as_str();
    if kind.is_empty() {
        errors.required(&at.child("type"), "must specify a metric target type");
    }
    if !matches!(kind, "Utilization" | "Value" | "AverageValue") {
        let why = "must be either Utilization, Value, or AverageValue";
        errors.invalid(&at.child("type"), kind, why);
    }
    for (name, amount) in [
        ("value", &target.value),
        ("averageValue", &target.average_value),
    ] {
        if let Some(amount) = amount
            && quantities::parsed(amount).nanos() <= 0
        {
            errors.invalid(&at.child(name), amount.0.as_str(), "must be positive");
        }
    }
    if let Some(percent) = target.average_utilization.filter(|percent| *percent < 1) {
        errors.invalid(
            &at.child("averageUtilization"),
            percent,
            "must be greater than 0",
        );
    }
}
