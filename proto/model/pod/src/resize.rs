//! A pod's resources during an in-place resize. They exist in three versions: *desired* in the
//! spec, *allocated* (admitted by the node) in the status's `allocatedResources`, and *actual*
//! (enforced by the cgroups) in the status's `resources`.
//!
//! `requested` and `limited` parse the requests and the limits of one `ResourceRequirements`,
//! whereas `requests` and `limits` total them for a pod. `read` parses an API resource list, and
//! `written` converts it back.
//!
//! Upstream: `UseStatusResources` of `k8s.io/component-helpers/resource`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use crate::resources::{ResourceList, limited, limits, read, requested, written};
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
    let lists = [
        (requested(old), requested(new)),
        (limited(old), limited(new)),
    ];
    let differs = |name: &&str| (lists.iter()).any(|(old, new)| old.get(*name) != new.get(*name));
    RESIZABLE.into_iter().filter(differs).collect()
}

/// Whether two specs of one pod differ in CPU or memory.
pub fn is_resized(old: &PodSpec, new: &PodSpec) -> bool {
    let pairs = containers(old).zip(containers(new));
    pairs
        .map(|(old, new)| (&old.resources, &new.resources))
        .chain([(&old.resources, &new.resources)])
        .any(|(old, new)| !changed(old.as_ref(), new.as_ref()).is_empty())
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
/// ignored.
pub fn reserved(pod: &Pod) -> Option<Cow<'_, PodSpec>> {
    let spec = pod.spec.as_ref()?;
    let Some(status) = pod.status.as_ref().filter(|_| may_be_resized(pod)) else {
        return Some(Cow::Borrowed(spec));
    };
    // An `Infeasible` condition from an earlier generation must not hide the current spec from
    // quotas.
    let infeasible = condition(pod, PENDING).is_some_and(|pending| {
        pending.reason.as_deref() == Some("Infeasible")
            && pending.observed_generation >= pod.metadata.generation
    });
    let reserve = |desired: &mut Option<ResourceRequirements>,
                   allocated: &ApiResourceList,
                   actual: &Option<ResourceRequirements>| {
        let (Some(desired), Some(actual)) = (desired, actual) else {
            return;
        };
        if infeasible {
            desired.clone_from(actual);
        }
        raise_to_at_least(&mut desired.requests, &read(allocated.as_ref()));
        raise_to_at_least(&mut desired.requests, &requested(Some(actual)));
        raise_to_at_least(&mut desired.limits, &limited(Some(actual)));
    };
    let mut spec = spec.clone();
    for container in containers_mut(&mut spec) {
        if let Some(reported) = container_status(pod, &container.name) {
            reserve(
                &mut container.resources,
                &reported.allocated_resources,
                &reported.resources,
            );
        }
    }
    // The pod's allocation includes its overhead. Subtract the overhead, because it is added again
    // when the spec's requests are totalled.
    let mut allocated = read(status.allocated_resources.as_ref());
    for (name, overhead) in read(spec.overhead.as_ref()) {
        allocated
            .entry(name)
            .and_modify(|total| *total = total.sub(&overhead));
    }
    reserve(
        &mut spec.resources,
        &Some(written(&allocated)),
        &status.resources,
    );
    // In the pod's total, a pod-level limit replaces the sum of the containers' limits. A new
    // pod-level limit that is not yet enforced must not lower that total, so raise the pod-level
    // limit to the containers' sum until it is enforced.
    if let Some(mut pod_level) = spec.resources.take() {
        let (desired, actual) = (
            limited(Some(&pod_level)),
            limited(status.resources.as_ref()),
        );
        let mut container_limits = limits(&spec);
        container_limits.retain(|name, _| desired.contains_key(name) && !actual.contains_key(name));
        if status.container_statuses.is_some() {
            raise_to_at_least(&mut pod_level.limits, &container_limits);
        }
        spec.resources = Some(pod_level);
    }
    Some(Cow::Owned(spec))
}

/// Raises the CPU and memory in `list` to at least the amounts in `to`.
fn raise_to_at_least(list: &mut ApiResourceList, to: &ResourceList) {
    let current = read(list.as_ref());
    for name in RESIZABLE {
        if let Some(amount) = to
            .get(name)
            .filter(|wanted| current.get(name) < Some(*wanted))
        {
            (list.get_or_insert_default()).insert(name.to_owned(), (*amount).into());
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
