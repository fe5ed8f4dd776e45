//! A pod's effective requests and limits.
//!
//! Upstream: `k8s.io/component-helpers/resource`. The total is the larger of two amounts: the sum
//! of all regular containers and sidecars, and the most that any init container needs together with
//! the sidecars before it. Pod-level limits replace that total, and pod-level requests can raise
//! it. The pod's overhead is added last.

use std::collections::BTreeMap;

use caravel_api::Quantity;
use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use crate::spec::{containers, is_sidecar};

/// Amounts by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Parses an API resource list. Invalid quantities, which validation rejects, are skipped.
pub fn read(list: Option<&BTreeMap<String, ApiQuantity>>) -> ResourceList {
    let parsed =
        |(name, text): (&String, &ApiQuantity)| Some((name.clone(), text.try_into().ok()?));
    list.into_iter().flatten().filter_map(parsed).collect()
}

/// Converts parsed amounts back to an API resource list.
pub fn written(list: &ResourceList) -> BTreeMap<String, ApiQuantity> {
    list.iter()
        .map(|(name, amount)| (name.clone(), (*amount).into()))
        .collect()
}

pub fn add(total: &mut ResourceList, more: &ResourceList) {
    merge(total, more, |a, b| a.add(&b));
}

fn merge(
    total: &mut ResourceList,
    more: &ResourceList,
    combine: fn(Quantity, Quantity) -> Quantity,
) {
    for (name, amount) in more {
        total
            .entry(name.clone())
            .and_modify(|known| *known = combine(*known, *amount))
            .or_insert(*amount);
    }
}

/// Parses the requests of one container, or the pod-level requests. See [`requests`] for the total.
pub fn parse_requests(resources: Option<&ResourceRequirements>) -> ResourceList {
    read(resources.and_then(|resources| resources.requests.as_ref()))
}

/// Parses the limits of one container, or the pod-level limits. See [`limits`] for the total.
pub fn parse_limits(resources: Option<&ResourceRequirements>) -> ResourceList {
    read(resources.and_then(|resources| resources.limits.as_ref()))
}

/// The pod's effective requests.
pub fn requests(spec: &PodSpec) -> ResourceList {
    requests_assuming(spec, &ResourceList::new())
}

/// The requests of the containers alone, without pod-level requests and overhead.
pub fn of_containers(spec: &PodSpec) -> ResourceList {
    peak(spec, |container| {
        parse_requests(container.resources.as_ref())
    })
}

/// Like [`requests`], but a container without a request for a resource counts with the amount in
/// `assumed`.
pub fn requests_assuming(spec: &PodSpec, assumed: &ResourceList) -> ResourceList {
    let mut total = peak(spec, |container| {
        let mut list = assumed.clone();
        list.extend(parse_requests(container.resources.as_ref()));
        list
    });
    let mut pod_level = parse_requests(spec.resources.as_ref());
    if !pod_level.is_empty() {
        // Use at least the containers' total, so that a small pod-level request cannot hide the
        // containers' requests from quotas.
        let mut container_total = of_containers(spec);
        container_total.retain(|name, _| pod_level.contains_key(name));
        merge(&mut pod_level, &container_total, Quantity::max);
        total.extend(pod_level);
    }
    add(&mut total, &read(spec.overhead.as_ref()));
    total
}

/// The limits that are declared, summed up. See [`ceiling`] for what the pod can really use.
pub fn limits(spec: &PodSpec) -> ResourceList {
    let mut total = peak(spec, |container| parse_limits(container.resources.as_ref()));
    total.extend(
        parse_limits(spec.resources.as_ref())
            .into_iter()
            .filter(|(_, limit)| !limit.is_zero()),
    );
    let mut overhead = read(spec.overhead.as_ref());
    overhead.retain(|name, _| total.contains_key(name));
    add(&mut total, &overhead);
    total
}

/// The most that the pod can use of a resource, or `None` if it is unlimited.
pub fn ceiling(spec: &PodSpec, name: &str) -> Option<Quantity> {
    let has_limit = |resources: &Option<ResourceRequirements>| {
        parse_limits(resources.as_ref())
            .get(name)
            .is_some_and(|limit| !limit.is_zero())
    };
    let is_bounded = has_limit(&spec.resources)
        || containers(spec).all(|container| has_limit(&container.resources));
    if !is_bounded {
        return None;
    }
    limits(spec).remove(name)
}

/// The most that the containers need at any one time, from the first init container until all
/// regular containers and sidecars run.
fn peak(spec: &PodSpec, resources_of: impl Fn(&Container) -> ResourceList) -> ResourceList {
    let mut running = ResourceList::new();
    let mut highest = ResourceList::new();
    for init in spec.init_containers.iter().flatten() {
        let mut during_init = resources_of(init);
        add(&mut during_init, &running);
        merge(&mut highest, &during_init, Quantity::max);
        if is_sidecar(init) {
            running = during_init;
        }
    }
    for container in &spec.containers {
        add(&mut running, &resources_of(container));
    }
    merge(&mut highest, &running, Quantity::max);
    highest
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn requests_and_ceilings() {
        let container = |cpu: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}});
        let mut sidecar = container("1");
        sidecar["restartPolicy"] = "Always".into();
        // Columns: the pod's spec, its effective CPU request, and its CPU ceiling.
        for (spec, request, expected_ceiling) in [
            // Pod-level amounts of zero do not hide those of the containers.
            (
                json!({"containers": [container("8")], "resources": container("0")["resources"]}),
                8,
                Some(8),
            ),
            (
                json!({"containers": [container("1"), container("2")]}),
                3,
                Some(3),
            ),
            // One container without a limit makes the pod unlimited.
            (
                json!({"containers": [container("1"), {"name": "free"}]}),
                1,
                None,
            ),
            // A sidecar adds to an init container only if the sidecar starts first.
            (
                json!({"containers": [container("1")], "initContainers": [container("5"), sidecar]}),
                5,
                Some(5),
            ),
            (
                json!({"containers": [container("1")], "initContainers": [sidecar, container("5")]}),
                6,
                Some(6),
            ),
            (
                json!({"containers": [container("1")], "overhead": {"cpu": "1"}}),
                2,
                Some(2),
            ),
            (
                json!({"containers": [{"name": "free"}], "resources": container("4")["resources"]}),
                4,
                Some(4),
            ),
        ] {
            let typed = serde_json::from_value(spec.clone()).unwrap();
            assert_eq!(requests(&typed)["cpu"].value(), request, "{spec}");
            assert_eq!(
                ceiling(&typed, "cpu").map(|cpu| cpu.value()),
                expected_ceiling,
                "{spec}"
            );
        }
    }
}
