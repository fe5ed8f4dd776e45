//! Finds *tolerated* errors in the kinds that have only one or two such checks. Kubernetes rejects
//! these errors. Caravel only warns of them, because an earlier release accepted them.
//!
//! Each check gets the new object, and on an update also the old object.

use std::collections::BTreeSet;

use caravel_pod::resources::read;
use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, Namespace, Node, ResourceQuota};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::api::node::v1::RuntimeClass;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;

use super::{SPEC, STATUS, for_each_item, forbid_empty, not_negative};
use crate::Strategy;
use crate::groups::policy::resource_quota;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::{conditions, names, quantities};

/// A default at the root of a schema is a whole object, so it must have `apiVersion` and `kind`.
pub(super) fn custom_resource_definition(
    errors: &mut ErrorList,
    new: &CustomResourceDefinition,
    _: Option<&CustomResourceDefinition>,
) {
    for_each_item(
        &SPEC.child("versions"),
        Some(&new.spec.versions),
        |version, at| {
            let schema = version.schema.as_ref();
            let default =
                schema.and_then(|schema| schema.open_api_v3_schema.as_ref()?.default.as_ref());
            if default.is_some_and(|default| {
                default.0["apiVersion"].is_null() || default.0["kind"].is_null()
            }) {
                errors.forbidden(
                    &at.child("schema.openAPIV3Schema.default"),
                    "lacks apiVersion or kind",
                );
            }
        },
    );
}

/// Follows `ValidateEventUpdate`.
pub(super) fn event(errors: &mut ErrorList, new: &Event, old: Option<&Event>) {
    if let Some(series) = &new.series
        && old.is_none_or(|old| old.series != new.series)
    {
        if series.count < 2 {
            let at = FieldPath::Root.child("series.count");
            errors.invalid(&at, series.count, "should be at least 2");
        }
        if series.last_observed_time.0.as_second() == conditions::ZERO_TIME {
            errors.required(&FieldPath::Root.child("series.lastObservedTime"), "");
        }
    }
    let Some(old) = old else { return };
    fn source(event: &Event) -> [Option<&str>; 2] {
        let source = event.deprecated_source.as_ref();
        source.map_or([None; 2], |source| {
            [non_empty(&source.component), non_empty(&source.host)]
        })
    }
    let at = FieldPath::Root.child("deprecatedSource");
    errors.immutable(&at, &source(new), &source(old));
    let at = FieldPath::Root.child("deprecatedCount");
    errors.immutable(&at, &new.deprecated_count, &old.deprecated_count);
    errors.immutable(
        &FieldPath::Root.child("deprecatedFirstTimestamp"),
        &new.deprecated_first_timestamp,
        &old.deprecated_first_timestamp,
    );
    errors.immutable(
        &FieldPath::Root.child("deprecatedLastTimestamp"),
        &new.deprecated_last_timestamp,
        &old.deprecated_last_timestamp,
    );
}

/// Follows `ValidateLimitRange`.
pub(super) fn limit_range(errors: &mut ErrorList, new: &LimitRange, _: Option<&LimitRange>) {
    let limits = new.spec.iter().map(|spec| &spec.limits);
    for_each_item(&SPEC.child("limits"), limits, |item, at| {
        for (field, list) in [
            ("min", &item.min),
            ("max", &item.max),
            ("default", &item.default),
            ("defaultRequest", &item.default_request),
            ("maxLimitRequestRatio", &item.max_limit_request_ratio),
        ] {
            let at = at.child(field);
            for (name, _) in list.iter().flatten() {
                if matches!(item.type_.as_str(), "Container" | "Pod") {
                    quantities::validate_container_resource(errors, name, &at.key(name));
                } else {
                    errors.report_problems(&at.key(name), name, names::qualified_name(name));
                }
            }
        }
        limit_amounts(errors, item, at);
    });
}

fn limit_amounts(errors: &mut ErrorList, item: &LimitRangeItem, at: &FieldPath) {
    let [min, max, default, request, ratios] = [
        &item.min,
        &item.max,
        &item.default,
        &item.default_request,
        &item.max_limit_request_ratio,
    ]
    .map(|list| read(list.as_ref()));
    for (name, ratio) in &ratios {
        if let (Some(min), Some(max)) = (min.get(name), max.get(name))
            && ratio.nanos() as f64 / 1e9 > max.nanos() as f64 / min.nanos() as f64
        {
            let why = "must not be greater than max/min";
            let at = at.child("maxLimitRequestRatio");
            errors.invalid(&at.key(name), ratio.to_string(), why);
        }
    }
    for (name, request) in &request {
        let limit = default.get(name).or(max.get(name));
        if !quantities::may_overcommit(name) && limit.is_some_and(|limit| limit != request) {
            let at = at.child("defaultRequest");
            errors.invalid(&at.key(name), request.to_string(), "must equal the default");
        }
    }
}

/// Checks the finalizers that the `finalize` subresource writes. The validation of a new Namespace
/// checks only those finalizers, so it is reused.
pub(super) fn namespace_finalizers(errors: &mut ErrorList, new: &Namespace, _: Option<&Namespace>) {
    new.validate()
        .into_iter()
        .for_each(|error| errors.push(error));
}

/// Checks the pod CIDRs that an update adds, and the Node's swap capacity.
pub(super) fn node(errors: &mut ErrorList, new: &Node, old: Option<&Node>) {
    let has_ranges = |node: &Node| {
        node.spec
            .as_ref()
            .is_some_and(|spec| spec.pod_cidrs.is_some())
    };
    // If the update adds the pod CIDRs, validate them as for a new Node.
    if has_ranges(new) && old.is_some_and(|old| !has_ranges(old)) {
        new.validate()
            .into_iter()
            .for_each(|error| errors.push(error));
    }
    // An update of a Node ignores the status in the request, so Kubernetes validates the old
    // status.
    let status = old.unwrap_or(new).status.as_ref();
    let swap = status.and_then(|status| status.node_info.as_ref()?.swap.as_ref()?.capacity);
    if let Some(capacity) = swap
        && capacity <= 0
    {
        let at = STATUS.child("nodeInfo.swap.capacity");
        errors.invalid(&at, capacity, "must be greater than zero");
    }
}

pub(super) fn priority_class(
    errors: &mut ErrorList,
    new: &PriorityClass,
    _: Option<&PriorityClass>,
) {
    let at = FieldPath::Root.child("preemptionPolicy");
    forbid_empty(errors, &at, &new.preemption_policy);
}

pub(super) fn runtime_class(
    errors: &mut ErrorList,
    new: &RuntimeClass,
    old: Option<&RuntimeClass>,
) {
    if old.is_some() && non_empty(&new.metadata.resource_version).is_none() {
        errors.required(
            &FieldPath::Root.child("metadata.resourceVersion"),
            "in an update",
        );
    }
    let mut seen = BTreeSet::new();
    let tolerations = new
        .scheduling
        .iter()
        .flat_map(|scheduling| &scheduling.tolerations);
    for_each_item(
        &FieldPath::Root.child("scheduling.tolerations"),
        tolerations,
        |toleration, at| {
            let fields = [
                &toleration.key,
                &toleration.operator,
                &toleration.value,
                &toleration.effect,
            ];
            let is_new = seen.insert(fields.map(non_empty));
            if !is_new {
                errors.forbidden(at, "the toleration repeats another");
            }
        },
    );
}

pub(super) fn quota_status(errors: &mut ErrorList, new: &ResourceQuota, _: Option<&ResourceQuota>) {
    let Some(status) = &new.status else { return };
    for (field, list) in [("hard", &status.hard), ("used", &status.used)] {
        resource_quota::validate_amounts(errors, list, &STATUS.child(field));
    }
}

pub(super) fn budget_status(
    errors: &mut ErrorList,
    new: &PodDisruptionBudget,
    _: Option<&PodDisruptionBudget>,
) {
    let Some(status) = &new.status else { return };
    let at = STATUS.child("conditions");
    // `usize::MAX` sets no limit on the number of conditions.
    conditions::validate(errors, &status.conditions, usize::MAX, &at);
    for (name, count) in [
        ("currentHealthy", status.current_healthy),
        ("desiredHealthy", status.desired_healthy),
        ("disruptionsAllowed", status.disruptions_allowed),
        ("expectedPods", status.expected_pods),
    ] {
        not_negative(errors, &STATUS.child(name), count);
    }
}
