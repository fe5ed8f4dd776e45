//! Applies the defaults, and enforces the bounds, of a namespace's LimitRanges. Upstream:
//! plugin/pkg/admission/limitranger.
//!
//! An [`Admission`] is the write that is being admitted. `New` and `Old` are its new and its old
//! object, each of which may be absent.

use super::growth;
use crate::admission::{Admission, New, Old};
use caravel_api::ApiError;
use caravel_pod::resources::{self, ResourceList, parse_limits, parse_requests, read};
use caravel_pod::spec::containers;
use caravel_registry::policy::usage::claimed;
use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, PersistentVolumeClaim, Pod};
use std::cmp::Ordering;

/// Returns the items of all LimitRanges in the write's namespace.
fn items(write: &Admission<'_>) -> Result<Vec<LimitRangeItem>, ApiError> {
    let ranges = write.all::<LimitRange>()?;
    Ok(ranges
        .iter()
        .flat_map(|range| &range.spec)
        .flat_map(|spec| spec.limits.clone())
        .collect())
}

/// Fills in the requests and limits that a new pod's containers lack, and lists them in an
/// annotation:
///
/// ```text
/// LimitRanger plugin set: cpu, memory request for container app; cpu limit for container app
/// ```
pub(crate) fn defaults(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    _: Old<'_>,
) -> Result<(), ApiError> {
    let Some(pod) = write.created::<Pod>(object) else {
        return Ok(());
    };
    let items = items(write)?;
    // This plugin may add fields to the pod, so the API server's defaulting must run again.
    write.needs_defaults |= !items.is_empty();
    // Refuse the pod if the defaults could make it too large. That limit also bounds the work of
    // `enforce`, which runs later.
    growth::check_size(write, pod, "LimitRange", &items)?;
    let (spec, mut defaulted) = (pod.spec.get_or_insert_default(), Vec::new());
    for item in items.iter().filter(|item| item.type_ == "Container") {
        let mains = spec.containers.iter_mut().map(|main| ("", main));
        let inits = spec.init_containers.iter_mut().flatten();
        let inits = inits.map(|init| ("init ", init));
        for (prefix, container) in mains.chain(inits) {
            let container_resources = container.resources.get_or_insert_default();
            for (word, list, defaults) in [
                (
                    "request",
                    &mut container_resources.requests,
                    &item.default_request,
                ),
                ("limit", &mut container_resources.limits, &item.default),
            ] {
                let mut missing = defaults.clone().unwrap_or_default();
                missing.retain(|name, _| list.as_ref().is_none_or(|list| !list.contains_key(name)));
                if !missing.is_empty() {
                    let names = missing.keys().cloned().collect::<Vec<_>>().join(", ");
                    defaulted.push(format!(
                        "{names} {word} for {prefix}container {}",
                        container.name
                    ));
                    list.get_or_insert_default().extend(missing);
                }
            }
        }
    }
    if !defaulted.is_empty() {
        pod.metadata.annotations.get_or_insert_default().insert(
            "kubernetes.io/limit-ranger".into(),
            format!("LimitRanger plugin set: {}", defaulted.join("; ")),
        );
    }
    Ok(())
}

/// Checks a pod when it is created or resized, and a PersistentVolumeClaim when its size is set or
/// changed. One error lists all violations.
pub(crate) fn enforce(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let mut violations = Vec::new();
    let sets_resources = old.is_none() || write.target.subresource == "resize";
    let pod = object.as_deref().and_then(|object| object.typed::<Pod>());
    if sets_resources && let Some(spec) = pod.and_then(|pod| pod.spec.as_ref()) {
        for item in items(write)? {
            match item.type_.as_str() {
                "Pod" => check(
                    &item,
                    &resources::requests(spec),
                    Some(&resources::limits(spec)),
                    &mut violations,
                ),
                "Container" => {
                    for declared in containers(spec).map(|container| container.resources.as_ref()) {
                        check(
                            &item,
                            &parse_requests(declared),
                            Some(&parse_limits(declared)),
                            &mut violations,
                        );
                    }
                }
                _ => {}
            }
        }
    }
    let size_of_claim = |claim: Old<'_>| claim?.typed::<PersistentVolumeClaim>().map(claimed);
    if let Some(new_size) = size_of_claim(object.as_deref())
        && size_of_claim(old).as_ref() != Some(&new_size)
    {
        for item in items(write)?
            .iter()
            .filter(|item| item.type_ == "PersistentVolumeClaim")
        {
            check(item, &new_size, None, &mut violations);
        }
    }
    violations.dedup();
    match &violations[..] {
        [] => Ok(()),
        [one] => Err(write.forbidden(one)),
        all => Err(write.forbidden(format!("[{}]", all.join(", ")))),
    }
}

/// An object's requests or its limits.
#[derive(Clone, Copy)]
struct Side<'a> {
    /// The word for them in messages.
    word: &'static str,
    amounts: &'a ResourceList,
}

/// Appends the violations of one LimitRange item. `limits` is `None` for a PersistentVolumeClaim,
/// whose request is then compared with the maximum.
fn check(
    item: &LimitRangeItem,
    requests: &ResourceList,
    limits: Option<&ResourceList>,
    violations: &mut Vec<String>,
) {
    let request_side = Side {
        word: "request",
        amounts: requests,
    };
    let limit_side = match limits {
        Some(amounts) => Side {
            word: "limit",
            amounts,
        },
        None => request_side,
    };
    check_bounds(item, request_side, limit_side, violations);
    check_ratios(item, requests, limit_side.amounts, violations);
}

/// Checks the item's `min` and `max`. A minimum requires a request, and a maximum requires a limit.
/// Both apply to the other side too, if it is set.
fn check_bounds(
    item: &LimitRangeItem,
    requests: Side<'_>,
    limits: Side<'_>,
    violations: &mut Vec<String>,
) {
    let kind = &item.type_;
    for (bound_name, bounds, violating_order, required, optional) in [
        ("minimum", &item.min, Ordering::Less, requests, limits),
        ("maximum", &item.max, Ordering::Greater, limits, requests),
    ] {
        for (name, bound) in read(bounds.as_ref()) {
            let rule = format!("{bound_name} {name} usage per {kind} is {bound}");
            if !required.amounts.contains_key(&name) {
                violations.push(format!("{rule}.  No {} is specified", required.word));
                continue;
            }
            for Side { word, amounts } in [required, optional] {
                if let Some(actual) = amounts.get(&name)
                    && actual.cmp(&bound) == violating_order
                {
                    violations.push(format!("{rule}, but {word} is {actual}"));
                    break;
                }
            }
        }
    }
}

/// Checks the item's `maxLimitRequestRatio`.
fn check_ratios(
    item: &LimitRangeItem,
    requests: &ResourceList,
    limits: &ResourceList,
    violations: &mut Vec<String>,
) {
    let kind = &item.type_;
    for (name, max_ratio) in read(item.max_limit_request_ratio.as_ref()) {
        let rule = format!("{name} max limit to request ratio per {kind} is {max_ratio}");
        let nonzero_amount = |list: &ResourceList| {
            list.get(&name)
                .filter(|actual| !actual.is_zero())
                .map(|actual| actual.nanos() as f64)
        };
        match (nonzero_amount(requests), nonzero_amount(limits)) {
            (None, _) => violations.push(format!(
                "{rule}, but no request is specified or request is 0"
            )),
            (_, None) => {
                violations.push(format!("{rule}, but no limit is specified or limit is 0"))
            }
            (Some(request), Some(limit)) if limit / request > max_ratio.milli() as f64 / 1000.0 => {
                violations.push(format!(
                    "{rule}, but provided ratio is {:.6}",
                    limit / request
                ))
            }
            _ => {}
        }
    }
}
