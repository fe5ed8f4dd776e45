//! A pod's effective requests and limits.
//!
//! Upstream: `k8s.io/component-helpers/resource`. The total is the larger of the sum of all
//! long-running containers, and the peak of any init container plus the sidecars before it.
//! Pod-level values replace that, and the overhead is added.

use std::collections::BTreeMap;

use caravel_api::Quantity;
use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Written;

use crate::spec::{containers, is_sidecar};

/// Amounts by resource name.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Parses an API resource list. Invalid quantities, which validation rejects, are skipped.
pub fn read(list: Option<&BTreeMap<String, Written>>) -> ResourceList {
    let parsed = |(name, text): (&String, &Written)| Some((name.clone(), text.try_into().ok()?));
    list.into_iter().flatten().filter_map(parsed).collect()
}

pub fn written(list: &ResourceList) -> BTreeMap<String, Written> {
    list.iter()
        .map(|(name, amount)| (name.clone(), (*amount).into()))
        .collect()
}

pub fn add(total: &mut ResourceList, more: &ResourceList) {
    merge(total, more, |a, b| a.add(&b));
}

fn merge(total: &mut ResourceList, more: &ResourceList, with: fn(Quantity, Quantity) -> Quantity) {
    for (name, amount) in more {
        total
            .entry(name.clone())
            .and_modify(|known| *known = with(*known, *amount))
            .or_insert(*amount);
    }
}

pub fn requested(resources: Option<&ResourceRequirements>) -> ResourceList {
    read(resources.and_then(|resources| resources.requests.as_ref()))
}

pub fn limited(resources: Option<&ResourceRequirements>) -> ResourceList {
    read(resources.and_then(|resources| resources.limits.as_ref()))
}

/// The pod's effective requests.
pub fn requests(spec: &PodSpec) -> ResourceList {
    requests_assuming(spec, &ResourceList::new())
}

/// The requests of the containers alone, without pod-level requests and overhead.
pub fn of_containers(spec: &PodSpec) -> ResourceList {
    peak(spec, |container| requested(container.resources.as_ref()))
}

/// As [`requests`], with `assumed` for each container that does not name a resource.
pub fn requests_assuming(spec: &PodSpec, assumed: &ResourceList) -> ResourceList {
    let mut total = peak(spec, |container| {
        let mut list = assumed.clone();
        list.extend(requested(container.resources.as_ref()));
        list
    });
    let mut of_pod = requested(spec.resources.as_ref());
    if !of_pod.is_empty() {
        // Use at least the containers' total, or a small pod-level request would hide them from
        // quotas.
        let mut least = of_containers(spec);
        least.retain(|name, _| of_pod.contains_key(name));
        merge(&mut of_pod, &least, Quantity::max);
        total.extend(of_pod);
    }
    add(&mut total, &read(spec.overhead.as_ref()));
    total
}

/// The limits that are declared, summed up. See [`ceiling`] for what the pod can really use.
pub fn limits(spec: &PodSpec) -> ResourceList {
    let mut total = peak(spec, |container| limited(container.resources.as_ref()));
    total.extend(
        limited(spec.resources.as_ref())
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
    let limits_it = |resources: &Option<ResourceRequirements>| {
        limited(resources.as_ref())
            .get(name)
            .is_some_and(|limit| !limit.is_zero())
    };
    let bounded = limits_it(&spec.resources)
        || containers(spec).all(|container| limits_it(&container.resources));
    limits(spec).remove(name).filter(|_| bounded)
}

fn peak(spec: &PodSpec, of: impl Fn(&Container) -> ResourceList) -> ResourceList {
    let (mut running, mut peak) = (ResourceList::new(), ResourceList::new());
    for init in spec.init_containers.iter().flatten() {
        let mut moment = of(init);
        add(&mut moment, &running);
        merge(&mut peak, &moment, Quantity::max);
        if is_sidecar(init) {
            running = moment;
        }
    }
    for container in &spec.containers {
        add(&mut running, &of(container));
    }
    merge(&mut peak, &running, Quantity::max);
    peak
}

#[cfg(test)]
mod tests {
    use super::*;

    use serde_json::json;

    #[test]
    fn requests_and_ceilings() {
        let with = |cpu: &str| json!({"name": "c", "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}});
        let mut sidecar = with("1");
        sidecar["restartPolicy"] = "Always".into();
        for (spec, request, most) in [
            (
                json!({"containers": [with("8")], "resources": with("0")["resources"]}),
                8,
                Some(8),
            ),
            (json!({"containers": [with("1"), with("2")]}), 3, Some(3)),
            (
                json!({"containers": [with("1"), {"name": "free"}]}),
                1,
                None,
            ),
            (
                json!({"containers": [with("1")], "initContainers": [with("5"), sidecar]}),
                5,
                Some(5),
            ),
            (
                json!({"containers": [with("1")], "initContainers": [sidecar, with("5")]}),
                6,
                Some(6),
            ),
            (
                json!({"containers": [with("1")], "overhead": {"cpu": "1"}}),
                2,
                Some(2),
            ),
            (
                json!({"containers": [{"name": "free"}], "resources": with("4")["resources"]}),
                4,
                Some(4),
            ),
        ] {
            let typed = serde_json::from_value(spec.clone()).unwrap();
            assert_eq!(requests(&typed)["cpu"].value(), request, "{spec}");
            assert_eq!(
                ceiling(&typed, "cpu").map(|cpu| cpu.value()),
                most,
                "{spec}"
            );
        }
    }
}
