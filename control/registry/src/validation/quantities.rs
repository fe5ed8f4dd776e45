//! Normalises, compares and validates resource lists.
//!
//! Follows `pkg/apis/core/validation` (resource requirements) and `pkg/apis/core/helper`.

use std::collections::BTreeMap;

use caravel_api::quantity::{self, Quantity};
use caravel_schema::tree::{Scalar, Shape, TypeRef};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityString;
use serde_json::Value;

use crate::validation::error_list::{ErrorList, FieldPath, NOT_NEGATIVE};
use crate::validation::names;

/// A resource list whose quantities have not been parsed.
pub type QuantityMap = BTreeMap<String, QuantityString>;

/// Makes each quantity canonical, and replaces an empty list by `None`.
pub fn normalise(list: &mut Option<QuantityMap>) {
    if list.as_ref().is_some_and(BTreeMap::is_empty) {
        *list = None;
    }
    list.iter_mut()
        .flatten()
        .for_each(|(_, amount)| normalise_one(amount));
}

pub fn normalise_one(amount: &mut QuantityString) {
    if let Ok(canonical) = quantity::canonical(&amount.0) {
        amount.0 = canonical;
    }
}

/// Makes every quantity in `value` canonical. `ty` is the value's schema. Fails at the first
/// quantity that cannot be parsed.
pub fn canonicalise(value: &mut Value, ty: TypeRef<'_>) -> Result<(), quantity::BadQuantity> {
    match (ty.shape(), value) {
        (Shape::List { .. }, Value::Array(items)) => items
            .iter_mut()
            .try_for_each(|item| canonicalise(item, ty.item())),
        (Shape::Struct { .. } | Shape::Map { .. }, Value::Object(members)) => {
            members.iter_mut().try_for_each(|(name, member)| {
                ty.child(name).map_or(Ok(()), |ty| canonicalise(member, ty))
            })
        }
        (Shape::Scalar(Scalar::Quantity), value @ (Value::String(_) | Value::Number(_))) => {
            let text = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            *value = quantity::canonical(&text)?.into();
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Rounds each quantity up to a thousandth, as upstream does.
pub fn round_up(list: &mut Option<QuantityMap>) {
    for amount in list.iter_mut().flatten().map(|(_, amount)| amount) {
        if let Ok(parsed) = Quantity::parse(&amount.0)
            && parsed.nanos() % 1_000_000 != 0
        {
            amount.0 = Quantity::from_milli(parsed.milli()).canonical();
        }
    }
}

/// Parses a quantity. An invalid one gives zero, since validation reports it separately.
pub fn parsed(amount: &QuantityString) -> Quantity {
    Quantity::parse(&amount.0).unwrap_or(Quantity::ZERO)
}

/// Validates the quantity of a resource.
pub fn validate_amount(
    errors: &mut ErrorList,
    resource: &str,
    amount: &QuantityString,
    at: &FieldPath,
) {
    match Quantity::parse(&amount.0) {
        Err(cause) => errors.invalid(at, amount.0.as_str(), cause.to_string()),
        Ok(parsed) => {
            if parsed.is_negative() {
                errors.invalid(at, amount.0.as_str(), NOT_NEGATIVE);
            }
            if is_integer(resource) && parsed.nanos() % 1_000_000_000 != 0 {
                errors.invalid(at, amount.0.as_str(), "must be an integer");
            }
        }
    }
}

/// Whether the resource exists only in whole units.
fn is_integer(resource: &str) -> bool {
    matches!(
        resource,
        "pods"
            | "services"
            | "replicationcontrollers"
            | "resourcequotas"
            | "secrets"
            | "configmaps"
            | "persistentvolumeclaims"
    ) || is_extended(resource)
}

/// Whether this is an extended resource, such as `example.com/gpu`, whose domain is not Kubernetes'
/// own.
pub fn is_extended(resource: &str) -> bool {
    resource.contains('/') && !is_native(resource) && !resource.starts_with("requests.")
}

/// Whether the resource is Kubernetes' own: it has no domain, or one that ends in `kubernetes.io`.
pub fn is_native(resource: &str) -> bool {
    !resource.contains('/') || resource.contains("kubernetes.io/")
}

fn is_huge_page(resource: &str) -> bool {
    resource.starts_with("hugepages-")
}

/// Whether the resource's limit may exceed its request.
pub fn may_overcommit(resource: &str) -> bool {
    is_native(resource) && !is_huge_page(resource)
}

/// Validates a resource name in a container's requests or limits.
pub fn validate_container_resource(errors: &mut ErrorList, resource: &str, at: &FieldPath) {
    let faults = names::qualified_name(resource);
    if !faults.is_empty() {
        return errors.report_problems(at, resource, faults);
    }
    if resource.contains('/') {
        // A quota limits an extended resource as `requests.NAME`, so that name must be valid too.
        let is_valid = is_native(resource)
            || (is_extended(resource)
                && names::qualified_name(&format!("requests.{resource}")).is_empty());
        if !is_valid {
            errors.invalid(
                at,
                resource,
                "doesn't follow extended resource name standard",
            );
        }
        return;
    }
    let is_container_resource =
        matches!(resource, "cpu" | "memory" | "ephemeral-storage") || is_huge_page(resource);
    // A standard name that a container may not use, such as `pods`, gets one error below. An
    // unknown name gets both.
    let is_standard = is_container_resource
        || matches!(
            resource,
            "pods"
                | "services"
                | "replicationcontrollers"
                | "resourcequotas"
                | "secrets"
                | "configmaps"
                | "persistentvolumeclaims"
                | "storage"
        )
        || resource.starts_with("requests.")
        || resource.starts_with("limits.");
    if !is_standard {
        errors.invalid(
            at,
            resource,
            "must be a standard resource type or fully qualified",
        );
    }
    if !is_container_resource {
        errors.invalid(at, resource, "must be a standard resource for containers");
    }
}

/// Validates the requests and limits of a container, or of a pod if `pod_level` is set.
pub fn validate_requirements(
    errors: &mut ErrorList,
    limits: Option<&QuantityMap>,
    requests: Option<&QuantityMap>,
    pod_level: bool,
    at: &FieldPath,
) {
    let (limits_at, requests_at) = (at.child("limits"), at.child("requests"));
    let validate_name = |errors: &mut ErrorList, resource: &str, at: &FieldPath| {
        validate_container_resource(errors, resource, at);
        if pod_level && !matches!(resource, "cpu" | "memory") && !is_huge_page(resource) {
            errors.not_supported(at, resource, &["cpu", "hugepages-", "memory"]);
        }
    };
    let (mut has_cpu_or_memory, mut has_huge_pages) = (false, false);
    for (resource, amount) in limits.into_iter().flatten() {
        let at = limits_at.key(resource);
        validate_name(errors, resource, &at);
        validate_amount(errors, resource, amount, &at);
        has_cpu_or_memory |= matches!(resource.as_str(), "cpu" | "memory");
        has_huge_pages |= is_huge_page(resource);
        validate_huge_page(errors, resource, amount, &at);
    }
    for (resource, amount) in requests.into_iter().flatten() {
        let at = requests_at.key(resource);
        validate_name(errors, resource, &at);
        validate_amount(errors, resource, amount, &at);
        has_cpu_or_memory |= matches!(resource.as_str(), "cpu" | "memory");
        has_huge_pages |= is_huge_page(resource);
        validate_huge_page(errors, resource, amount, &at);
        // A request may not exceed its limit. If the resource cannot be overcommitted, the limit is
        // required, and the request must equal it.
        match limits.and_then(|limits| limits.get(resource)) {
            Some(limit) => {
                let (request_nanos, limit_nanos) = (parsed(amount).nanos(), parsed(limit).nanos());
                if request_nanos != limit_nanos && !may_overcommit(resource) {
                    errors.invalid(
                        &requests_at,
                        amount.0.as_str(),
                        format!("must be equal to {resource} limit of {}", limit.0),
                    );
                } else if request_nanos > limit_nanos {
                    errors.invalid(
                        &requests_at,
                        amount.0.as_str(),
                        format!(
                            "must be less than or equal to {resource} limit of {}",
                            limit.0
                        ),
                    );
                }
            }
            None if !may_overcommit(resource) => {
                errors.required(
                    &limits_at,
                    "Limit must be set for non overcommitable resources",
                );
            }
            None => {}
        }
    }
    if has_huge_pages && !has_cpu_or_memory {
        errors.forbidden(at, "HugePages require cpu or memory");
    }
}

fn validate_huge_page(
    errors: &mut ErrorList,
    resource: &str,
    amount: &QuantityString,
    at: &FieldPath,
) {
    let Some(size) = resource.strip_prefix("hugepages-") else {
        return;
    };
    let unit = Quantity::parse(size).map_or(0, |size| size.nanos());
    let wanted = parsed(amount).nanos();
    if unit <= 0 || wanted < 0 || wanted % unit != 0 {
        errors.invalid(
            at,
            amount.0.as_str(),
            format!(
                "{} is not positive integer multiple of {resource}",
                amount.0
            ),
        );
    }
}

#[cfg(test)]
mod tests {
    // Where a test expects an error message, `[]` means that there is no error.

    use super::*;
    use serde_json::{Value, json};

    fn amounts(value: Value) -> Option<QuantityMap> {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn requirements() {
        for (limits, requests, want) in [
            (json!({"cpu": "1"}), json!({"cpu": "500m"}), "[]"),
            (
                json!({"cpu": "1"}),
                json!({"cpu": "2"}),
                r#"r.requests: Invalid value: "2": must be less than or equal to cpu limit of 1"#,
            ),
            (
                json!({"memory": "-1"}),
                json!({}),
                r#"r.limits[memory]: Invalid value: "-1": must be greater than or equal to 0"#,
            ),
            (
                json!({"coffee": "1"}),
                json!({}),
                r#"[r.limits[coffee]: Invalid value: "coffee": must be a standard resource type or fully qualified, r.limits[coffee]: Invalid value: "coffee": must be a standard resource for containers]"#,
            ),
            (
                json!({}),
                json!({"example.com/gpu": "1"}),
                "r.limits: Required value: Limit must be set for non overcommitable resources",
            ),
            (
                json!({"example.com/gpu": "2"}),
                json!({"example.com/gpu": "1"}),
                r#"r.requests: Invalid value: "1": must be equal to example.com/gpu limit of 2"#,
            ),
            (
                json!({"example.com/gpu": "500m"}),
                json!({}),
                r#"r.limits[example.com/gpu]: Invalid value: "500m": must be an integer"#,
            ),
            (
                json!({"hugepages-2Mi": "2Mi"}),
                json!({}),
                "r: Forbidden: HugePages require cpu or memory",
            ),
            (
                json!({"hugepages-2Mi": "3Mi", "cpu": "1"}),
                json!({}),
                r#"r.limits[hugepages-2Mi]: Invalid value: "3Mi": 3Mi is not positive integer multiple of hugepages-2Mi"#,
            ),
            (
                json!({"cpu": "1x"}),
                json!({}),
                r#"r.limits[cpu]: Invalid value: "1x": quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"#,
            ),
        ] {
            let (limits, requests) = (amounts(limits), amounts(requests));
            let mut errors = ErrorList::new();
            validate_requirements(
                &mut errors,
                limits.as_ref(),
                requests.as_ref(),
                false,
                &FieldPath::Root.child("r"),
            );
            assert_eq!(errors.into_errors().message(), want);
        }
    }

    #[test]
    fn quantities_become_canonical_and_are_rounded_up() {
        let mut list = amounts(json!({"a": "0.5", "b": "1024Mi", "c": 2, "d": "1n"}));
        normalise(&mut list);
        round_up(&mut list);
        assert_eq!(
            list,
            amounts(json!({"a": "500m", "b": "1Gi", "c": "2", "d": "1m"}))
        );
    }
}
