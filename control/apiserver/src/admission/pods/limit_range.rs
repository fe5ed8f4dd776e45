//! Applies the defaults, and enforces the bounds, of a namespace's LimitRanges. Upstream:
//! plugin/pkg/admission/limitranger.
//!
//! An [`Admission`] is the write that is being admitted. `New` and `Old` are its new and its old
//! object, each of which may be absent.

use super::growth;
use crate::admission::{Admission, New, Old};
use caravel_api::ApiError;
use caravel_pod::resources::{self, ResourceList, limited, read, requested};
use caravel_pod::spec::containers;
use caravel_registry::policy::usage::claimed;
use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, PersistentVolumeClaim, Pod};

/// Returns the items of all LimitRanges in the write's namespace.
fn items(write: &Admission<'_>) -> Result<Vec<LimitRangeItem>, ApiError> {
    let ranges = write.all::<LimitRange>()?;
    Ok(ranges
        .iter()
        .flat_map(|range| &range.spec)
        .flat_map(|spec| spec.limits.clone())
        .collect())
}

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
        for (init, container) in mains.chain(inits.map(|init| ("init ", init))) {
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
                        "{names} {word} for {init}container {}",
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

pub(crate) fn enforce(
    write: &mut Admission<'_>,
    object: &mut New<'_>,
    old: Old<'_>,
) -> Result<(), ApiError> {
    let mut violations = Vec::new();
    let sets_resources = old.is_none() || write.target.subresource == "resize";
    if let Some(pod) = object
        .as_deref()
        .filter(|_| sets_resources)
        .and_then(|object| object.typed::<Pod>()?.spec.as_ref())
    {
        for item in items(write)? {
            match item.type_.as_str() {
                "Pod" => check(
                    &item,
                    &resources::requests(pod),
                    Some(&resources::limits(pod)),
                    &mut violations,
                ),
                "Container" => {
                    for declared in containers(pod).map(|container| container.resources.as_ref()) {
                        check(
                            &item,
                            &requested(declared),
                            Some(&limited(declared)),
                            &mut violations,
                        );
                    }
                }
                _ => {}
            }
        }
    }
    let size = |claim: Old<'_>| claim?.typed::<PersistentVolumeClaim>().map(claimed);
    if let Some(new) = size(object.as_deref())
        && size(old).as_ref() != Some(&new)
    {
        for item in items(write)?
            .iter()
            .filter(|item| item.type_ == "PersistentVolumeClaim")
        {
            check(item, &new, None, &mut violations);
        }
    }
    violations.dedup();
    match &violations[..] {
        [] => Ok(()),
        [one] => Err(write.forbidden(one)),
        all => Err(write.forbidden(format!("[{}]", all.join(", ")))),
    }
}

/// Appends the violations of one LimitRange item. `limits` is `None` for a PersistentVolumeClaim,
/// whose request is then compared with the maximum.
fn check(
    item: &LimitRangeItem,
    requests: &ResourceList,
    limits: Option<&ResourceList>,
    violations: &mut Vec<String>,
) {
    let kind = &item.type_;
    let (request_side, limit_side) = (
        ("request", requests),
        limits.map_or(("request", requests), |limits| ("limit", limits)),
    );
    // Each row has a bound's name, the bound's amounts, and the ordering that violates the bound.
    // `sides` holds the object's requests and limits, and both are compared with the bound. A
    // minimum also requires that a request is set, and a maximum that a limit is set.
    for (bound, amounts, violating_order, sides) in [
        (
            "minimum",
            &item.min,
            std::cmp::Ordering::Less,
            [request_side, limit_side],
        ),
        (
            "maximum",
            &item.max,
            std::cmp::Ordering::Greater,
            [limit_side, request_side],
        ),
    ] {
        for (name, amount) in read(amounts.as_ref()) {
            let rule = format!("{bound} {name} usage per {kind} is {amount}");
            let (needed, actual) = sides[0];
            if !actual.contains_key(&name) {
                violations.push(format!("{rule}.  No {needed} is specified"));
                continue;
            }
            violations.extend(sides.iter().find_map(|(word, actual)| {
                actual
                    .get(&name)
                    .filter(|actual| (*actual).cmp(&amount) == violating_order)
                    .map(|actual| format!("{rule}, but {word} is {actual}"))
            }));
        }
    }
    for (name, max_ratio) in read(item.max_limit_request_ratio.as_ref()) {
        let rule = format!("{name} max limit to request ratio per {kind} is {max_ratio}");
        let nonzero_amount = |list: &ResourceList| {
            list.get(&name)
                .filter(|actual| !actual.is_zero())
                .map(|actual| actual.nanos() as f64)
        };
        match (nonzero_amount(requests), nonzero_amount(limit_side.1)) {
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
