//! Defaults and validation of HorizontalPodAutoscalers.
//!
//! Follows `pkg/registry/autoscaling/horizontalpodautoscaler/strategy.go`, `pkg/apis/autoscaling/{v2/defaults.go,validation}`.
//! Upstream's feature `HPAScaleToZero` is on.

use caravel_api::{FieldErrors, names, versions};
use k8s_openapi::api::autoscaling::v2::{
    CrossVersionObjectReference, HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscaler,
    MetricSpec, MetricTarget, ResourceMetricSource,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::metric;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, NOT_NEGATIVE, omit_empty};
use crate::validation::quantities;

/// The default target, as a percentage of the requested CPU.
const DEFAULT_UTILIZATION: i32 = 80;
const MAX_STABILIZATION_WINDOW_SECONDS: i32 = 3600;
const MAX_POLICY_PERIOD_SECONDS: i32 = 1800;

impl Strategy for HorizontalPodAutoscaler {
    const TRACKS_GENERATION: bool = true;

    fn quantities(&self) -> Vec<&Quantity> {
        let targets = self.spec.metrics.iter().flatten().flat_map(metric::targets);
        let targets = targets.flat_map(|target| [&target.value, &target.average_value]);
        let rules = self.spec.behavior.iter();
        let rules = rules.flat_map(|behavior| [&behavior.scale_up, &behavior.scale_down]);
        let tolerances = rules.flatten().map(|rules| &rules.tolerance);
        targets.chain(tolerances).flatten().collect()
    }

    fn normalise(&mut self) {
        // An older API version that lacks a field represents it as an annotation. `STAND_INS` lists
        // these annotations, which are never stored.
        if let Some(annotations) = &mut self.metadata.annotations {
            annotations
                .retain(|name, _| !versions::autoscaling::STAND_INS.contains(&name.as_str()));
        }
        if self
            .metadata
            .annotations
            .as_ref()
            .is_some_and(|all| all.is_empty())
        {
            self.metadata.annotations = None;
        }
        for spec in self.spec.metrics.iter_mut().flatten() {
            metric::normalise(spec);
        }
        if let Some(behavior) = &mut self.spec.behavior {
            for rules in [&mut behavior.scale_up, &mut behavior.scale_down] {
                if let Some(tolerance) = rules.as_mut().and_then(|rules| rules.tolerance.as_mut()) {
                    quantities::normalise_one(tolerance);
                }
            }
        }
        if let Some(status) = &mut self.status {
            omit_empty(&mut status.current_replicas);
            status
                .current_metrics
                .iter_mut()
                .flatten()
                .for_each(metric::normalise_status);
            for condition in status.conditions.iter_mut().flatten() {
                omit_empty(&mut condition.reason);
                omit_empty(&mut condition.message);
                omit_empty(&mut condition.observed_generation);
            }
        }
    }

    fn apply_defaults(&mut self) {
        let spec = &mut self.spec;
        spec.min_replicas.get_or_insert(1);
        if spec.metrics.as_ref().is_none_or(Vec::is_empty) {
            spec.metrics = Some(vec![cpu_metric(DEFAULT_UTILIZATION)]);
        }
        if let Some(behavior) = &mut spec.behavior {
            let up = behavior.scale_up.get_or_insert_default();
            default_rules(up, &[("Pods", 4), ("Percent", 100)]);
            up.stabilization_window_seconds.get_or_insert(0);
            // The scale-down window has no default here; the controller supplies one.
            default_rules(
                behavior.scale_down.get_or_insert_default(),
                &[("Percent", 100)],
            );
        }
    }

    // The usual rules: the spec and the status are written separately, and a change of the spec
    // increments the generation.
    standard_methods!(
        prepare_create,
        prepare_update,
        prepare_status,
        increments_generation
    );

    fn validate(&self) -> FieldErrors {
        validate(self, None)
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        validate(self, Some(old))
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let at = FieldPath::Root.child("status");
        let status = self.status.clone().unwrap_or_default();
        let current = status.current_replicas.unwrap_or(0);
        errors.not_negative(&at.child("currentReplicas"), i64::from(current));
        errors.not_negative(
            &at.child("desiredReplicas"),
            i64::from(status.desired_replicas),
        );
        errors.into_errors()
    }
}

/// Returns the default metric, for an autoscaler that has none.
fn cpu_metric(utilization: i32) -> MetricSpec {
    MetricSpec {
        type_: "Resource".to_owned(),
        resource: Some(ResourceMetricSource {
            name: "cpu".to_owned(),
            target: MetricTarget {
                type_: "Utilization".to_owned(),
                average_utilization: Some(utilization),
                ..MetricTarget::default()
            },
        }),
        ..MetricSpec::default()
    }
}

/// Sets the defaults of scaling rules. `policies` lists the type and value of each default policy.
/// All have a period of 15 seconds.
fn default_rules(rules: &mut HPAScalingRules, policies: &[(&str, i32)]) {
    rules.select_policy.get_or_insert_with(|| "Max".to_owned());
    rules.policies.get_or_insert_with(|| {
        let policy = |(kind, value): &(&str, i32)| HPAScalingPolicy {
            type_: (*kind).to_owned(),
            value: *value,
            period_seconds: 15,
        };
        policies.iter().map(policy).collect()
    });
}

fn validate(hpa: &HorizontalPodAutoscaler, old: Option<&HorizontalPodAutoscaler>) -> FieldErrors {
    let mut errors = ErrorList::new();
    let (spec, at) = (&hpa.spec, FieldPath::Root.child("spec"));
    let (min, max) = (spec.min_replicas, spec.max_replicas);
    if min.is_some_and(|min| min < 0) {
        let why = "must be greater than or equal to 0";
        errors.invalid(&at.child("minReplicas"), min, why);
    }
    match max {
        0 => errors.required(&at.child("maxReplicas"), "must be set and greater than 0"),
        ..0 => errors.invalid(
            &at.child("maxReplicas"),
            max,
            "must be greater than or equal to 1",
        ),
        _ => {}
    }
    if min.is_some_and(|min| max < min) {
        let why = "must be greater than or equal to `minReplicas`";
        errors.invalid(&at.child("maxReplicas"), max, why);
    }
    let target = &spec.scale_target_ref;
    // `GroupRule` says which API groups a reference may name. An update need not correct the group
    // of a reference that it leaves unchanged.
    let target_groups = match old.map(|old| &old.spec.scale_target_ref) {
        Some(old) if old.api_version == target.api_version && old.kind == target.kind => {
            GroupRule::Unchecked
        }
        // A ReplicationController is the only scalable kind in the core group.
        _ if target.kind == "ReplicationController" => GroupRule::AnyGroup,
        _ => GroupRule::NonCore,
    };
    reference(
        &mut errors,
        target,
        &at.child("scaleTargetRef"),
        target_groups,
    );
    let metrics_unchanged = old.and_then(|old| old.spec.metrics.as_ref()) == spec.metrics.as_ref();
    for (index, metric) in spec.metrics.iter().flatten().enumerate() {
        // An Object metric has a reference too, `describedObject`.
        let object_groups = if metrics_unchanged {
            GroupRule::Unchecked
        } else {
            GroupRule::AnyGroup
        };
        metric::validate(
            &mut errors,
            metric,
            &at.child("metrics").index(index),
            object_groups,
        );
    }
    let needs_no_pods = |metric: &MetricSpec| matches!(&*metric.type_, "Object" | "External");
    if min == Some(0) && !spec.metrics.iter().flatten().any(needs_no_pods) {
        let why = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.forbidden(&at.child("metrics"), why);
    }
    if let Some(behavior) = &spec.behavior {
        let at = at.child("behavior");
        for (name, rules) in [
            ("scaleUp", &behavior.scale_up),
            ("scaleDown", &behavior.scale_down),
        ] {
            if let Some(rules) = rules {
                validate_rules(&mut errors, rules, &at.child(name));
            }
        }
    }
    errors.into_errors()
}

/// Which API groups a reference's `apiVersion` may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupRule {
    /// Any group except the core group.
    NonCore,
    /// Any group, including the core group.
    AnyGroup,
    /// The reference is unchanged by an update, so its `apiVersion` is not checked.
    Unchecked,
}

/// Validates a reference to an object.
pub(super) fn reference(
    errors: &mut ErrorList,
    reference: &CrossVersionObjectReference,
    at: &FieldPath,
    group: GroupRule,
) {
    for (name, value) in [("kind", &reference.kind), ("name", &reference.name)] {
        if value.is_empty() {
            errors.required(&at.child(name), "");
        } else {
            errors.report_problems(&at.child(name), value, names::path_segment(value));
        }
    }
    if group == GroupRule::Unchecked {
        return;
    }
    let version = reference.api_version.as_deref().unwrap_or_default();
    let at = at.child("apiVersion");
    // `v1` has no slash and is in the core group. `apps/v1` has one, and more are malformed.
    match version.matches('/').count() {
        0 if group == GroupRule::NonCore => {
            errors.invalid(&at, version, "apiVersion must specify API group")
        }
        0 | 1 => {}
        _ => errors.invalid(
            &at,
            version,
            format!("unexpected GroupVersion string: {version}"),
        ),
    }
}

fn validate_rules(errors: &mut ErrorList, rules: &HPAScalingRules, at: &FieldPath) {
    let window = rules.stabilization_window_seconds.unwrap_or(0);
    let at_window = at.child("stabilizationWindowSeconds");
    if window < 0 {
        errors.invalid(&at_window, window, "must be greater than or equal to zero");
    }
    if window > MAX_STABILIZATION_WINDOW_SECONDS {
        let why = format!("must be less than or equal to {MAX_STABILIZATION_WINDOW_SECONDS}");
        errors.invalid(&at_window, window, why);
    }
    let choices = ["Disabled", "Max", "Min"];
    if let Some(choice) = rules.select_policy.as_deref()
        && !choices.contains(&choice)
    {
        errors.not_supported(&at.child("selectPolicy"), choice, &choices);
    }
    let policies = rules.policies.as_deref().unwrap_or_default();
    let at_policies = at.child("policies");
    if policies.is_empty() {
        errors.required(&at_policies, "must specify at least one Policy");
    }
    for (index, policy) in policies.iter().enumerate() {
        let at = at_policies.index(index);
        let kinds = ["Percent", "Pods"];
        if !kinds.contains(&policy.type_.as_str()) {
            errors.not_supported(&at.child("type"), policy.type_.as_str(), &kinds);
        }
        for (name, value) in [
            ("value", policy.value),
            ("periodSeconds", policy.period_seconds),
        ] {
            if value <= 0 {
                errors.invalid(&at.child(name), value, "must be greater than zero");
            }
        }
        if policy.period_seconds > MAX_POLICY_PERIOD_SECONDS {
            let why = format!("must be less than or equal to {MAX_POLICY_PERIOD_SECONDS}");
            errors.invalid(&at.child("periodSeconds"), policy.period_seconds, why);
        }
    }
    if let Some(tolerance) = &rules.tolerance
        && quantities::parsed(tolerance).is_negative()
    {
        errors.invalid(&at.child("tolerance"), tolerance.0.as_str(), NOT_NEGATIVE);
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use crate::{Object, Resource, Typed};
    use serde_json::{Value, json};

    const AUTOSCALERS: Typed<HorizontalPodAutoscaler> = Typed::NEW;

    fn autoscaler(spec: Value) -> Box<dyn Object> {
        let mut merged = json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}, "maxReplicas": 3});
        merged
            .as_object_mut()
            .unwrap()
            .extend(spec.as_object().unwrap().clone());
        let mut object = AUTOSCALERS
            .from_value(json!({"metadata": {"name": "a", "namespace": "n"}, "spec": merged}))
            .unwrap();
        AUTOSCALERS.apply_defaults(&mut *object);
        AUTOSCALERS.prepare_create(&mut *object);
        object
    }

    #[test]
    fn defaults_match_upstream() {
        let spec = autoscaler(json!({"behavior": {"scaleDown": {"selectPolicy": "Min"}}}))
            .to_value()["spec"]
            .clone();
        let cpu = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}});
        assert_eq!(
            (&spec["minReplicas"], &spec["metrics"]),
            (&json!(1), &json!([cpu]))
        );
        assert_eq!(
            spec["behavior"],
            json!({
                "scaleUp": {"stabilizationWindowSeconds": 0, "selectPolicy": "Max", "policies": [
                    {"type": "Pods", "value": 4, "periodSeconds": 15}, {"type": "Percent", "value": 100, "periodSeconds": 15}]},
                "scaleDown": {"selectPolicy": "Min", "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}]}
            })
        );
    }

    #[test]
    fn invalid_fields_are_reported() {
        let pods = |target: Value| json!({"metrics": [{"type": "Pods", "pods": {"metric": {"name": "m"}, "target": target}}]});
        for (spec, want) in [
            (json!({}), "[]"),
            (
                json!({"minReplicas": 0}),
                "spec.metrics: Forbidden: must specify at least one Object or External metric to support scaling to zero replicas",
            ),
            (
                json!({"minReplicas": 0, "metrics": [{"type": "External", "external": {"metric": {"name": "m"}, "target": {"type": "Value", "value": "1"}}}]}),
                "[]",
            ),
            (
                json!({"minReplicas": -1}),
                "spec.minReplicas: Invalid value: -1: must be greater than or equal to 0",
            ),
            (
                json!({"maxReplicas": 0, "minReplicas": 1}),
                "spec.maxReplicas: Required value: must be set and greater than 0",
            ),
            (
                json!({"minReplicas": 4}),
                "must be greater than or equal to `minReplicas`",
            ),
            (
                json!({"scaleTargetRef": {"kind": "Deployment", "name": "d"}}),
                "apiVersion must specify API group",
            ),
            (
                json!({"scaleTargetRef": {"kind": "ReplicationController", "name": "d"}}),
                "[]",
            ),
            (
                json!({"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": ""}}),
                "spec.scaleTargetRef.name: Required value",
            ),
            (
                json!({"behavior": {"scaleUp": {"stabilizationWindowSeconds": 3601}}}),
                "must be less than or equal to 3600",
            ),
            (
                json!({"behavior": {"scaleUp": {"selectPolicy": "Most"}}}),
                r#"spec.behavior.scaleUp.selectPolicy: Unsupported value: "Most": supported values: "Disabled", "Max", "Min""#,
            ),
            (
                json!({"behavior": {"scaleUp": {"policies": [{"type": "Pods", "value": 0, "periodSeconds": 1801}]}}}),
                "policies[0].value: Invalid value: 0: must be greater than zero",
            ),
            (
                json!({"behavior": {"scaleUp": {"tolerance": "-0.1"}}}),
                "must be greater than or equal to 0",
            ),
            (
                pods(json!({"type": "AverageValue", "averageValue": "1k"})),
                "[]",
            ),
            (
                pods(json!({"type": "AverageValue"})),
                "spec.metrics[0].pods.target.averageValue: Required value: must specify a positive target averageValue",
            ),
            (
                pods(json!({"type": "AverageValue", "averageValue": "0"})),
                "must be positive",
            ),
            (
                pods(json!({"averageValue": "1"})),
                "spec.metrics[0].pods.target.type: Required value: must specify a metric target type",
            ),
            (
                json!({"metrics": [{"type": "Odd"}]}),
                r#"spec.metrics[0].type: Unsupported value: "Odd""#,
            ),
            (
                json!({"metrics": [{"type": "Pods"}]}),
                "spec.metrics[0].pods: Required value: must populate information for the given metric source",
            ),
            (
                json!({"metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 5}}, "pods": {}}]}),
                "spec.metrics[0].pods: Forbidden: must populate the given metric source only",
            ),
        ] {
            let message = AUTOSCALERS.validate(&*autoscaler(spec.clone())).message();
            assert!(message.contains(want), "{spec}: {message}");
        }
    }

    #[test]
    fn an_update_may_keep_a_target_without_a_group_and_increments_the_generation() {
        let old = autoscaler(json!({"scaleTargetRef": {"kind": "Deployment", "name": "d"}}));
        let mut new = autoscaler(
            json!({"scaleTargetRef": {"kind": "Deployment", "name": "d"}, "maxReplicas": 9}),
        );
        AUTOSCALERS.prepare_update(&mut *new, &*old);
        assert_eq!(AUTOSCALERS.validate_update(&*new, &*old).message(), "[]");
        assert_eq!(
            (old.meta().generation, new.meta().generation),
            (Some(1), Some(2))
        );
    }
}
