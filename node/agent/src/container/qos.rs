//! Derives a pod's QoS class and its kernel settings: CPU shares, CPU quota, memory limits and OOM score.
//!
//! This module does no I/O. Follows pkg/apis/core/v1/helper/qos, pkg/kubelet/cm/helpers_linux.go
//! and pkg/kubelet/qos/policy.go.

use std::collections::BTreeMap;

use caravel_api::Quantity;
use caravel_pod::qos::class;
use caravel_pod::resize::RESIZABLE;
use caravel_pod::resources::{ceiling, of_containers, parse_requests, requests};
use caravel_pod::spec::{containers, is_sidecar};
use caravel_runtime::{Qos, Resources};
use k8s_openapi::api::core::v1::{Container, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityText;

use caravel_node_state::machine::huge_pages;

const MIN_SHARES: i64 = 2;
const MAX_SHARES: i64 = 262_144;
/// The CFS period, in microseconds.
const PERIOD: i64 = 100_000;
/// The smallest CPU quota that the kernel accepts, in microseconds.
const MIN_QUOTA: i64 = 1_000;
const GUARANTEED_OOM_SCORE: i32 = -997;

pub(crate) fn qos(spec: &PodSpec) -> Qos {
    match class(spec) {
        "Guaranteed" => Qos::Guaranteed,
        "Burstable" => Qos::Burstable,
        _ => Qos::BestEffort,
    }
}

type Amounts<'a> = Option<&'a BTreeMap<String, QuantityText>>;

/// Returns the container's requests and its limits.
fn amounts(container: &Container) -> (Amounts<'_>, Amounts<'_>) {
    let resources = container.resources.as_ref();
    (
        resources.and_then(|resources| resources.requests.as_ref()),
        resources.and_then(|resources| resources.limits.as_ref()),
    )
}

fn amount(list: Amounts<'_>, name: &str) -> Option<Quantity> {
    list.and_then(|list| list.get(name))
        .and_then(|text| Quantity::parse(&text.0).ok())
}

/// The container's CPU request in millicores. It defaults to the limit.
fn cpu_request(container: &Container) -> i64 {
    let (requests, limits) = amounts(container);
    amount(requests, "cpu")
        .or_else(|| amount(limits, "cpu"))
        .map_or(0, |cpu| cpu.milli())
}

/// Converts millicores to CPU shares. One core is 1024 shares.
fn shares(milli: i64) -> u64 {
    (milli.saturating_mul(1024) / 1000)
        .clamp(MIN_SHARES, MAX_SHARES)
        .unsigned_abs()
}

/// Converts millicores to microseconds of CPU time in each `PERIOD`. 500m gives 50,000.
fn quota(milli: i64) -> i64 {
    (milli.saturating_mul(PERIOD) / 1000).max(MIN_QUOTA)
}

/// Returns a container's resources, with the pod-level CPU and memory limits filled in where the
/// container has no limit of its own. Language runtimes size themselves by the limits of their own
/// cgroup, and would not see the limits of the pod's cgroup.
pub(crate) fn inherited(
    own: Option<&ResourceRequirements>,
    pod_level: Option<&ResourceRequirements>,
) -> Option<ResourceRequirements> {
    let mut resources = own.cloned();
    let limits = pod_level.and_then(|resources| resources.limits.as_ref());
    for (name, limit) in limits.into_iter().flatten() {
        let has_own = amount(own.and_then(|resources| resources.limits.as_ref()), name)
            .is_some_and(|quantity| !quantity.is_zero());
        // The resizable resources are CPU and memory.
        if RESIZABLE.contains(&name.as_str()) && !has_own {
            let limits = resources
                .get_or_insert_default()
                .limits
                .get_or_insert_default();
            limits.insert(name.clone(), limit.clone());
        }
    }
    resources
}

/// Returns the container with the limits that it inherits from the pod. See [`inherited`].
pub(crate) fn effective(spec: &PodSpec, container: &Container) -> Container {
    Container {
        resources: inherited(container.resources.as_ref(), spec.resources.as_ref()),
        ..container.clone()
    }
}

/// The cgroup settings of one container.
pub(crate) fn container(container: &Container) -> Resources {
    let (_, limits) = amounts(container);
    let cpu = amount(limits, "cpu")
        .map(|cpu| cpu.milli())
        .filter(|milli| *milli > 0);
    Resources {
        cpu_shares: Some(shares(cpu_request(container))),
        cpu_quota: cpu.map(quota),
        cpu_period: cpu.map(|_| PERIOD.unsigned_abs()),
        memory_limit: amount(limits, "memory")
            .map(|memory| memory.value())
            .filter(|bytes| *bytes > 0),
        hugepages: limits
            .into_iter()
            .flatten()
            .filter_map(|(name, q)| {
                Some((
                    huge_pages::cgroup_name(huge_pages::page_size(name)?),
                    Quantity::parse(&q.0).ok()?.value().unsigned_abs(),
                ))
            })
            .collect(),
        ..Resources::default()
    }
}

/// The cgroup settings of the pod as a whole.
pub(crate) fn pod(spec: &PodSpec) -> Resources {
    // `ceiling` is the most that the pod can use of a resource, or `None` if that is unlimited.
    let cpu = ceiling(spec, "cpu").map(|cpu| cpu.milli());
    let requested = requests(spec).get("cpu").map(Quantity::milli);
    Resources {
        cpu_shares: Some(shares(requested.or(cpu).unwrap_or(0))),
        cpu_quota: cpu.map(quota),
        cpu_period: cpu.map(|_| PERIOD.unsigned_abs()),
        memory_limit: ceiling(spec, "memory").map(|memory| memory.value()),
        ..Resources::default()
    }
}

/// Returns the pod's limit for every huge page size of the machine. It is 0 for sizes that the pod
/// does not request, because otherwise the pod could take another pod's pages.
pub(crate) fn huge_pages_of_pod(
    spec: &PodSpec,
    sizes: &huge_pages::Reserved,
) -> BTreeMap<String, u64> {
    let requested = requests(spec).into_iter();
    let requested = requested
        .filter_map(|(name, quantity)| Some((huge_pages::page_size(&name)?, quantity.value())));
    // The requested sizes come last, so they replace the zeros in the map.
    let limits = sizes.keys().map(|size| (*size, 0)).chain(requested);
    limits
        .map(|(size, bytes)| (huge_pages::cgroup_name(size), bytes.unsigned_abs()))
        .collect()
}

/// Returns the huge page sizes for which the pod has no pod-level limit. They are *closed* to its
/// containers: a container may use such pages only if it has its own limit for that size.
pub(crate) fn closed_page_sizes(spec: &PodSpec, sizes: &huge_pages::Reserved) -> Vec<String> {
    let limits = spec
        .resources
        .iter()
        .flat_map(|resources| &resources.limits)
        .flatten();
    let with_pod_limit = Vec::from_iter(limits.filter_map(|(name, _)| huge_pages::page_size(name)));
    let closed = sizes.keys().filter(|size| !with_pod_limit.contains(size));
    closed.map(|size| huge_pages::cgroup_name(*size)).collect()
}

/// The settings of the cgroup of all pods, from the node's allocatable resources.
pub(crate) fn node(cpu_milli: i64, memory: i64) -> Resources {
    Resources {
        cpu_shares: Some(shares(cpu_milli)),
        memory_limit: Some(memory),
        ..Resources::default()
    }
}

/// The container's `oom_score_adj`. The higher it is, the sooner the kernel kills the container
/// when the machine is out of memory. In a Burstable pod, a container that requests a quarter of
/// the machine's memory gets 1000 - 250 = 750.
pub(crate) fn oom_score(spec: &PodSpec, container: &Container, machine_memory: i64) -> i32 {
    match qos(spec) {
        _ if spec.priority_class_name.as_deref() == Some("system-node-critical") => {
            GUARANTEED_OOM_SCORE
        }
        Qos::Guaranteed => GUARANTEED_OOM_SCORE,
        Qos::BestEffort => 1000,
        Qos::Burstable => {
            let protected = protected_memory(spec, &container.name);
            let score = 1000 - 1000 * protected / i128::from(machine_memory.max(1));
            i32::try_from(score.clamp(3, 999)).unwrap_or(999)
        }
    }
}

/// The bytes that lower a container's OOM score. They are the sum of two parts:
///
/// - The container's own memory request. A sidecar's is raised to that of the smallest main
///   container, so that the sidecar is not killed before the containers that depend on it.
/// - An equal share of the *spare* memory, by which the pod-level request exceeds the containers'
///   requests.
///
/// For example, if a pod requests 700 MiB and its two containers request 200 and 300 MiB, then 200
/// MiB are spare. The results are 300 and 400 MiB.
fn protected_memory(spec: &PodSpec, name: &str) -> i128 {
    let bytes = |amount: Option<Quantity>| amount.map_or(0, |amount| i128::from(amount.value()));
    let request = |container: &Container| {
        let (own_requests, _) = amounts(container);
        bytes(amount(own_requests, "memory"))
    };
    let mut own = containers(spec)
        .find(|container| container.name == name)
        .map_or(0, request);
    let mut init = spec.init_containers.iter().flatten();
    if init.any(|init| init.name == name && is_sidecar(init)) {
        own = own.max(spec.containers.iter().map(request).min().unwrap_or(0));
    }
    let of_pod = bytes(parse_requests(spec.resources.as_ref()).remove("memory"));
    let spare = (of_pod - bytes(of_containers(spec).remove("memory"))).max(0);
    own + spare / i128::try_from(containers(spec).count().max(1)).unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(containers: serde_json::Value) -> PodSpec {
        serde_json::from_value(serde_json::json!({"containers": containers})).unwrap()
    }

    #[test]
    fn classes_and_limits() {
        let with = |resources: &str| {
            spec(
                serde_json::json!([{"name": "c", "resources": serde_json::from_str::<serde_json::Value>(resources).unwrap()}]),
            )
        };
        // Columns: the container's resources, and the expected QoS class, CPU shares, CPU quota,
        // memory limit and OOM score. The machine has 1 GiB.
        for (resources, want, shares, quota, memory, score) in [
            ("{}", "BestEffort", 2, None, None, 1000),
            (
                r#"{"limits":{"cpu":"500m","memory":"64Mi"}}"#,
                "Guaranteed",
                512,
                Some(50_000),
                Some(64 << 20),
                -997,
            ),
            (
                r#"{"requests":{"memory":"512Mi"}}"#,
                "Burstable",
                2,
                None,
                None,
                500,
            ),
            (
                r#"{"requests":{"cpu":"1"},"limits":{"cpu":"2"}}"#,
                "Burstable",
                1024,
                Some(200_000),
                None,
                999,
            ),
            (
                r#"{"limits":{"cpu":"1m"}}"#,
                "Burstable",
                2,
                Some(1000),
                None,
                999,
            ),
        ] {
            let spec = with(resources);
            let got = container(&spec.containers[0]);
            assert_eq!(
                (
                    class(&spec),
                    got.cpu_shares,
                    got.cpu_quota,
                    got.memory_limit
                ),
                (want, Some(shares), quota, memory),
                "{resources}"
            );
            assert_eq!(
                oom_score(&spec, &spec.containers[0], 1 << 30),
                score,
                "{resources}"
            );
        }
    }

    #[test]
    fn the_pod_has_a_limit_only_if_every_container_has_one() {
        let both = spec(
            serde_json::json!([{"name": "a", "resources": {"limits": {"memory": "1Mi"}}}, {"name": "b", "resources": {"limits": {"memory": "2Mi"}}}]),
        );
        assert_eq!(pod(&both).memory_limit, Some(3 << 20));
        let one = spec(
            serde_json::json!([{"name": "a", "resources": {"limits": {"memory": "1Mi"}}}, {"name": "b"}]),
        );
        assert_eq!(pod(&one).memory_limit, None);
    }

    #[test]
    fn oom_scores_count_sidecars_and_the_pods_request() {
        use serde_json::json;
        let requests = |bytes: u32| json!({"requests": {"memory": bytes.to_string()}});
        // Each row has the init container's restart policy, the priority class, the pod-level
        // memory request, and the scores of the three containers. The machine has 1000 bytes.
        for (policy, class, of_pod, expected) in [
            ("", "", 0, [990, 800, 700]),
            // The sidecar counts as requesting 200 bytes, like the smallest main container.
            ("Always", "", 0, [800, 800, 700]),
            // In the next two rows, 300 bytes are spare, so each container gets 100 more.
            ("", "", 800, [890, 700, 600]),
            ("Always", "", 810, [700, 700, 600]),
            ("", "system-cluster-critical", 0, [990, 800, 700]),
            ("", "system-node-critical", 0, [-997; 3]),
        ] {
            let spec: PodSpec = serde_json::from_value(json!({
                "priorityClassName": class, "priority": 2_000_000_000,
                "resources": (of_pod > 0).then(|| requests(of_pod)),
                "initContainers": [{"name": "a", "restartPolicy": policy, "resources": requests(10)}],
                "containers": [{"name": "b", "resources": requests(200)}, {"name": "c", "resources": requests(300)}],
            }))
            .unwrap();
            let scores = containers(&spec).map(|container| oom_score(&spec, container, 1000));
            assert_eq!(
                Vec::from_iter(scores),
                expected,
                "{policy} {class} {of_pod}"
            );
        }
    }
}
