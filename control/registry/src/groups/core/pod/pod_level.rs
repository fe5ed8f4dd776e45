//! Defaults the pod-level requests (`spec.resources`) of a pod that has pod-level limits. A request
//! defaults to the sum of the containers' requests, or else to the limit. For a pod whose only
//! pod-level limit is 1 CPU:
//!
//! ```text
//! sum of containers   pod-level request   set by
//! no CPU              cpu: 1              default_requests_with_limit
//! cpu: 80m            cpu: 80m            default_requests_with_limit
//! cpu: 6              cpu: 1              default_requests_with_limit
//! memory: 80Mi        memory: 80Mi        default_requests_without_limit
//! ```
//!
//! `resources::read` parses a list of quantities, and `resources::written` formats one.

use caravel_pod::resources::{self, ResourceList};
use k8s_openapi::api::core::v1::PodSpec;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use std::collections::BTreeMap;

/// Defaults the requests of the resources that have a pod-level limit. If the sum of the
/// containers' requests exceeds the limit, the limit is used, because validation would refuse a
/// higher request.
pub(super) fn default_requests_with_limit(spec: &mut PodSpec) {
    let Some(limits) = spec
        .resources
        .as_ref()
        .and_then(|pod_level| pod_level.limits.clone())
    else {
        return;
    };
    let mut sums_below_limit = sum_of_containers(spec);
    let parsed_limits = resources::read(Some(&limits));
    sums_below_limit.retain(|name, sum| parsed_limits.get(name).is_some_and(|limit| *sum < *limit));
    // Start from the limits, and overwrite each one for which the sum is lower.
    let mut defaults = limits;
    defaults.extend(resources::written(&sums_below_limit));
    set_missing_requests(spec, defaults);
}

/// Defaults the requests of the resources without a pod-level limit. This runs only on create. A
/// pod that an earlier release created lacks these requests, and an update must not add them to its
/// spec.
pub(super) fn default_requests_without_limit(spec: &mut PodSpec) {
    let pod_level_limits = resources::parse_limits(spec.resources.as_ref());
    if !pod_level_limits.is_empty() {
        set_missing_requests(spec, resources::written(&sum_of_containers(spec)));
    }
}

/// Sums the containers' CPU and memory requests. Huge pages are omitted, since their request must
/// equal the limit.
fn sum_of_containers(spec: &PodSpec) -> ResourceList {
    let mut sums = resources::requests(&PodSpec {
        containers: spec.containers.clone(),
        init_containers: spec.init_containers.clone(),
        ..PodSpec::default()
    });
    sums.retain(|name, _| name == "cpu" || name == "memory");
    sums
}

fn set_missing_requests(spec: &mut PodSpec, mut defaults: BTreeMap<String, Quantity>) {
    let requests = &mut spec.resources.get_or_insert_default().requests;
    // The requests that are already set overwrite their defaults.
    defaults.extend(requests.take().unwrap_or_default());
    *requests = Some(defaults);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_missing_request_is_the_containers_sum_or_else_the_limit() {
        let limits = json!({"limits": {"cpu": "1"}});
        // Columns: the pod-level resources, the requests of each of two containers, the pod-level
        // requests after an update, and those after a create if they differ.
        for (pod_level, per_container, updated, created) in [
            (&limits, json!({}), json!({"cpu": "1"}), None),
            (&limits, json!({"cpu": "40m"}), json!({"cpu": "80m"}), None),
            (&limits, json!({"cpu": "3"}), json!({"cpu": "1"}), None),
            (
                &limits,
                json!({"memory": "40Mi"}),
                json!({"cpu": "1"}),
                Some(json!({"cpu": "1", "memory": "80Mi"})),
            ),
            (
                &json!({"limits": {"cpu": "1"}, "requests": {"cpu": "500m"}}),
                json!({"cpu": "40m"}),
                json!({"cpu": "500m"}),
                None,
            ),
            (&json!({}), json!({"cpu": "40m"}), json!(null), None),
        ] {
            let container = json!({"name": "c", "resources": {"requests": per_container}});
            let spec = json!({"resources": pod_level, "containers": [container, container]});
            let mut spec: PodSpec = serde_json::from_value(spec).unwrap();
            let requests = |spec: &PodSpec| json!(spec.resources.as_ref().unwrap().requests);
            default_requests_with_limit(&mut spec);
            assert_eq!(requests(&spec), updated, "{pod_level} {per_container}");
            default_requests_without_limit(&mut spec);
            assert_eq!(
                requests(&spec),
                created.unwrap_or(updated),
                "{pod_level} {per_container}"
            );
        }
    }
}
