//! A claim's devices also count as the extended resources of their classes, so a quota limits both ways of asking for them.
//!
//! Follows `pkg/quota/v1/evaluator/core/resource_claims.go`.

use std::sync::Arc;

use caravel_api::Kind;
use caravel_pod::resources::{self, ResourceList};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};

use super::usage;

/// Marks the claim that the scheduler makes for a pod's extended resources.
pub const ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// With a class's name, the extended resource that every class provides.
pub const IMPLICIT: &str = "deviceclass.resource.kubernetes.io/";

/// The UID of the pod for whose extended resources the claim says it was made.
pub fn made_for(claim: &ResourceClaim) -> Option<&str> {
    let annotations = claim.metadata.annotations.as_ref()?;
    annotations.get(ANNOTATION).filter(|it| *it == "true")?;
    let mut owners = claim.metadata.owner_references.iter().flatten();
    Some(&owners.find(|it| it.controller == Some(true))?.uid)
}

/// What `pod` is charged for already is left out.
pub fn of_claim(
    claim: &ResourceClaim,
    class: impl Fn(&str) -> Option<Arc<DeviceClass>>,
    pod: Option<&Pod>,
    now: Timestamp,
) -> ResourceList {
    let mut used = ResourceList::new();
    for (name, count) in usage::devices(claim) {
        let name = name.trim_end_matches(usage::DEVICES);
        let explicit = class(name).and_then(|it| it.spec.as_ref()?.extended_resource_name.clone());
        let names = explicit.into_iter().chain([format!("{IMPLICIT}{name}")]);
        resources::add(
            &mut used,
            &names.map(|it| (format!("requests.{it}"), count)).collect(),
        );
    }
    let pod = pod.filter(|it| it.metadata.namespace == claim.metadata.namespace);
    let charged = pod
        .map(|it| usage::of_object(Pod::resource_type(), it, now))
        .unwrap_or_default();
    used.retain(|name, count| {
        if let Some(charged) = charged.get(name) {
            *count = count.sub(charged);
        }
        count.nanos() > 0
    });
    used
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn devices_count_once_under_each_name() {
        let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu", "count": 3}});
        let claim = from_value(json!({"spec": {"devices": {"requests": [request]}}})).unwrap();
        let class = |_: &str| {
            from_value(json!({"spec": {"extendedResourceName": "e.com/gpu"}}))
                .map(Arc::new)
                .ok()
        };
        let container = json!({"name": "c", "resources": {"requests": {"e.com/gpu": "2"}}});
        let pod: Pod = from_value(json!({"spec": {"containers": [container]}})).unwrap();
        for (pod, expected) in [(None, [3, 3]), (Some(&pod), [1, 3])] {
            let used = of_claim(&claim, class, pod, Timestamp::UNIX_EPOCH);
            let names = [
                "requests.e.com/gpu",
                "requests.deviceclass.resource.kubernetes.io/gpu",
            ];
            assert_eq!(names.map(|it| used[it].value()), expected);
        }
    }
}
