//! A pod's quality of service class. Upstream: `ComputePodQOS` of `pkg/apis/core/v1/helper/qos`.

use k8s_openapi::api::core::v1::PodSpec;

use crate::resources::{parse_limits, parse_requests};
use crate::spec::containers;

/// `Guaranteed`, `Burstable` or `BestEffort`. An absent request counts as equal to its limit, as it
/// would be after defaulting.
pub fn class(spec: &PodSpec) -> &'static str {
    let pod_level = spec
        .resources
        .as_ref()
        .filter(|pod| pod.requests.is_some() || pod.limits.is_some());
    // Pod-level resources, if there are any, decide instead of the containers' resources.
    let requirements = match pod_level {
        Some(resources) => vec![Some(resources)],
        None => containers(spec)
            .map(|container| container.resources.as_ref())
            .collect(),
    };
    let mut is_any_set = false;
    let mut is_guaranteed = true;
    for resources in requirements {
        let (requests, limits) = (parse_requests(resources), parse_limits(resources));
        for name in ["cpu", "memory"] {
            let limit = limits.get(name).filter(|limit| !limit.is_zero());
            let request = requests
                .get(name)
                .or(limit)
                .filter(|request| !request.is_zero());
            if request.is_some() || limit.is_some() {
                is_any_set = true;
            }
            if limit.is_none() || request != limit {
                is_guaranteed = false;
            }
        }
    }
    if !is_any_set {
        "BestEffort"
    } else if is_guaranteed {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn classes() {
        // Each row has the `resources` of each container.
        for (resources, want) in [
            (json!([{}]), "BestEffort"),
            // Zero counts as unset.
            (json!([{"requests": {"cpu": "0"}}]), "BestEffort"),
            (json!([{"requests": {"cpu": "1"}}]), "Burstable"),
            (
                json!([{"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1000m", "memory": "1024Mi"}}]),
                "Guaranteed",
            ),
            (
                json!([{"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m", "memory": "1Gi"}}]),
                "Burstable",
            ),
            // The second container has no limits.
            (
                json!([{"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1Gi"}}, {}]),
                "Burstable",
            ),
            // There is no memory limit.
            (
                json!([{"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}]),
                "Burstable",
            ),
        ] {
            let containers: Vec<_> = resources
                .as_array()
                .unwrap()
                .iter()
                .map(|resources| json!({"name": "a", "resources": resources}))
                .collect();
            let spec: PodSpec = serde_json::from_value(json!({"containers": containers})).unwrap();
            assert_eq!(class(&spec), want, "{resources}");
        }
    }
}
