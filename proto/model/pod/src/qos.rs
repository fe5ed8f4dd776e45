//! A pod's quality of service class. Upstream: `ComputePodQOS` of `pkg/apis/core/v1/helper/qos`.

use k8s_openapi::api::core::v1::PodSpec;

use crate::resources::{limited, requested};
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
        Some(_) => vec![pod_level],
        None => containers(spec)
            .map(|container| container.resources.as_ref())
            .collect(),
    };
    let (mut any_set, mut guaranteed) = (false, true);
    for resources in requirements {
        let (requests, limits) = (requested(resources), limited(resources));
        for name in ["cpu", "memory"] {
            let limit = limits.get(name).filter(|limit| !limit.is_zero());
            let request = requests
                .get(name)
                .or(limit)
                .filter(|request| !request.is_zero());
            any_set |= request.or(limit).is_some();
            guaranteed &= limit.is_some() && request == limit;
        }
    }
    match (any_set, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn classes() {
        for (resources, want) in [
            (json!([{}]), "BestEffort"),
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
            (
                json!([{"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1", "memory": "1Gi"}}, {}]),
                "Burstable",
            ),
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
