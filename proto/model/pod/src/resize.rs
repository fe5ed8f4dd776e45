//! A pod's resources during an in-place resize. They exist in three versions: *desired* in the
//! spec, *allocated* (admitted by the node) in the status's `allocatedResources`, and *actual*
//! (enforced by the cgroups) in the status's `resources`.
//!
//! Upstream: `UseStatusResources` of `k8s.io/component-helpers/resource`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodSpec, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use crate::resources::{ResourceList, limits, parse_limits, parse_requests, read, written};
use crate::spec::{containers, containers_mut};
use crate::status::condition;

/// The condition of a resize that the node has not admitted: `Deferred` or `Infeasible`.
pub const PENDING: &str = "PodResizePending";
/// The condition of a resize that is admitted and not yet in force.
pub const IN_PROGRESS: &str = "PodResizeInProgress";
/// The features that a node lists in `status.declaredFeatures` if it can resize pods. They are
/// sorted.
pub const NODE_FEATURES: [&str; 2] = [
    "InPlacePodLevelResourcesVerticalScaling",
    "InPlacePodVerticalScalingInitContainers",
];
pub const RESIZABLE: [&str; 2] = ["cpu", "memory"];

type ApiResourceList = Option<BTreeMap<String, ApiQuantity>>;

/// The resizable resources whose request or limit differs.
pub fn changed(
    old: Option<&ResourceRequirements>,
    new: Option<&ResourceRequirements>,
) -> Vec<&'static str> {
    if old == new {
        return Vec::new();
    }
    let (old_requests, new_requests) = (parse_requests(old), parse_requests(new));
    let (old_limits, new_limits) = (parse_limits(old), parse_limits(new));
    let differs = |name: &str| {
        old_requests.get(name) != new_requests.get(name)
            || old_limits.get(name) != new_limits.get(name)
    };
    RESIZABLE.into_iter().filter(|name| differs(name)).collect()
}

/// Whether two specs of one pod differ in CPU or memory, in a container or at the pod level.
pub fn is_resized(old: &PodSpec, new: &PodSpec) -> bool {
    let differ = |old: &Option<ResourceRequirements>, new: &Option<ResourceRequirements>| {
        !changed(old.as_ref(), new.as_ref()).is_empty()
    };
    let mut pairs = containers(old).zip(containers(new));
    pairs.any(|(before, after)| differ(&before.resources, &after.resources))
        || differ(&old.resources, &new.resources)
}

pub fn container_status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    let lists = [&status.container_statuses, &status.init_container_statuses];
    lists
        .into_iter()
        .flatten()
        .flatten()
        .find(|container| container.name == name)
}

/// Whether the pod can ever have been resized. A resize raises `metadata.generation`, so a pod in
/// its first generation never was.
pub fn may_be_resized(pod: &Pod) -> bool {
    pod.metadata
        .generation
        .is_some_and(|generation| generation > 1)
}

/// The spec that the scheduler and quotas count. Until a resize is complete, it has the largest of
/// the desired, allocated and actual resources. If the resize is infeasible, the desired ones are
/// ignored. For example, in CPUs:
///
/// ```text
/// desired  allocated  actual  reserved
///    2         1         1       2      the node has not yet admitted the increase
///    1         1         3       3      the decrease is not yet enforced
///    9         2         1       2      the node has found 9 infeasible
/// ```
pub fn reserved(pod: &Pod) -> Option<Cow<'_, PodSpec>> {
    let spec = pod.spec.as_ref()?;
    let status = match &pod.status {
        Some(status) if may_be_resized(pod) => status,
        _ => return Some(Cow::Borrowed(spec)),
    };
    let ignores_desired = is_infeasible(pod);
    let mut spec = spec.clone();
    for container in containers_mut(&mut spec) {
        if let Some(reported) = container_status(pod, &container.name)
            && let (Some(desired), Some(actual)) = (&mut container.resources, &reported.resources)
        {
            let allocated = read(reported.allocated_resources.as_ref());
            raise_to_reserved(desired, &allocated, actual, ignores_desired);
        }
    }
    let allocated = allocated_without_overhead(&spec, status);
    if let (Some(desired), Some(actual)) = (&mut spec.resources, &status.resources) {
        raise_to_reserved(desired, &allocated, actual, ignores_desired);
    }
    raise_unenforced_pod_limits(&mut spec, status);
    Some(Cow::Owned(spec))
}

/// Whether the node has found the current spec infeasible. A condition from an earlier generation
/// does not count, because it must not hide the current spec from quotas.
fn is_infeasible(pod: &Pod) -> bool {
    condition(pod, PENDING).is_some_and(|pending| {
        pending.reason.as_deref() == Some("Infeasible")
            && pending.observed_generation >= pod.metadata.generation
    })
}

/// Changes the `desired` resources of a container or a pod to the largest of the three versions.
fn raise_to_reserved(
    desired: &mut ResourceRequirements,
    allocated: &ResourceList,
    actual: &ResourceRequirements,
    ignores_desired: bool,
) {
    if ignores_desired {
        desired.clone_from(actual);
    }
    raise_to_at_least(&mut desired.requests, allocated);
    raise_to_at_least(&mut desired.requests, &read(actual.requests.as_ref()));
    raise_to_at_least(&mut desired.limits, &read(actual.limits.as_ref()));
}

/// The pod's allocation, less its overhead. The overhead is added again when the spec's requests
/// are totalled.
fn allocated_without_overhead(spec: &PodSpec, status: &PodStatus) -> ResourceList {
    let mut allocated = read(status.allocated_resources.as_ref());
    for (name, overhead) in read(spec.overhead.as_ref()) {
        allocated
            .entry(name)
            .and_modify(|total| *total = total.sub(&overhead));
    }
    // Amounts are compared in the form in which the API would store them.
    read(Some(&written(&allocated)))
}

/// Raises each new pod-level limit to the sum of the containers' limits, until it is enforced.
///
/// In the pod's total, a pod-level limit replaces that sum. If a resize adds a pod-level limit of
/// 1 CPU while the containers may still use 8, the total must stay 8.
fn raise_unenforced_pod_limits(spec: &mut PodSpec, status: &PodStatus) {
    if status.container_statuses.is_none() {
        return;
    }
    // Take the pod-level resources out of the spec, so that `limits` totals only the containers.
    let Some(mut pod_level) = spec.resources.take() else {
        return;
    };
    let mut container_limits = limits(spec);
    let desired = read(pod_level.limits.as_ref());
    let enforced = parse_limits(status.resources.as_ref());
    container_limits.retain(|name, _| desired.contains_key(name) && !enforced.contains_key(name));
    raise_to_at_least(&mut pod_level.limits, &container_limits);
    spec.resources = Some(pod_level);
}

/// Raises the CPU and memory in `list` to at least the amounts in `minimums`.
fn raise_to_at_least(list: &mut ApiResourceList, minimums: &ResourceList) {
    let current = read(list.as_ref());
    for name in RESIZABLE {
        let Some(minimum) = minimums.get(name) else {
            continue;
        };
        if current.get(name).is_none_or(|amount| amount < minimum) {
            let amounts = list.get_or_insert_default();
            amounts.insert(name.to_owned(), (*minimum).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::requests;

    #[test]
    fn a_new_pod_level_limit_counts_once_it_is_in_force() {
        let limit = |cpu: &str| json!({"limits": {"cpu": cpu}});
        // The spec has a pod-level limit of 1 CPU, and the container's cgroup still allows 8.
        // `in_force` has the pod-level resources that the pod's cgroup enforces.
        for (in_force, expected) in [
            (None, 8),
            (Some(json!({"requests": {"cpu": "1"}})), 8),
            (Some(limit("1")), 1),
        ] {
            let pod = json!({
                "metadata": {"generation": 2},
                "spec": {"resources": limit("1"), "containers": [{"name": "c", "resources": limit("1")}]},
                "status": {"resources": in_force, "containerStatuses": [{"name": "c", "resources": limit("8")}]},
            });
            let pod = serde_json::from_value(pod).unwrap();
            assert_eq!(limits(&reserved(&pod).unwrap())["cpu"].value(), expected);
        }
    }

    #[test]
    fn the_largest_size_is_reserved() {
        // Columns: the desired, allocated and actual CPUs, the generation whose resize was
        // infeasible, and the reserved CPUs. The pod's generation is 3.
        for (desired, allocated, actual, infeasible, expected) in [
            ("2", "1", "1", None, 2),
            ("1", "2", "2", None, 2),
            ("1", "1", "3", None, 3),
            ("9", "2", "1", Some(3), 2),
            // The condition is about an earlier generation, so the desired size counts.
            ("9", "1", "1", Some(2), 9),
        ] {
            let pending = infeasible.map(|generation| {
                json!([{"type": PENDING, "status": "True", "reason": "Infeasible", "observedGeneration": generation}])
            });
            let pod = json!({
                "metadata": {"generation": 3},
                "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": desired}}}]},
                "status": {"conditions": pending, "containerStatuses": [{"name": "c",
                    "allocatedResources": {"cpu": allocated}, "resources": {"requests": {"cpu": actual}}}]},
            });
            let pod = serde_json::from_value(pod).unwrap();
            assert_eq!(requests(&reserved(&pod).unwrap())["cpu"].value(), expected);
        }
    }
}
