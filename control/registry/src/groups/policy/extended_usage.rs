//! Computes the extended resources for which a ResourceClaim is charged in a ResourceQuota. A pod
//! can request a device through a claim, or as an extended resource such as `example.com/gpu` that
//! a DeviceClass provides. A claim's devices therefore count as the extended resources of their
//! classes too, so that one quota limits both kinds of request.
//!
//! Follows `pkg/quota/v1/evaluator/core/resource_claims.go`.

use std::sync::Arc;

use caravel_api::Kind;
use caravel_pod::resources::{self, ResourceList};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};

use super::usage;

/// The annotation on a claim that the scheduler has created for a pod's extended resources.
pub const ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";
/// The prefix of the implicit extended resource of a DeviceClass. The class's name follows it.
pub const IMPLICIT: &str = "deviceclass.resource.kubernetes.io/";

/// Returns the UID of the owning pod, if the claim is annotated as backing a pod's extended
/// resources.
pub fn backed_pod_uid(claim: &ResourceClaim) -> Option<&str> {
    let annotations = claim.metadata.annotations.as_ref()?;
    if annotations.get(ANNOTATION)? != "true" {
        return None;
    }
    let mut owners = claim.metadata.owner_references.iter().flatten();
    Some(&owners.find(|owner| owner.controller == Some(true))?.uid)
}

/// Returns the extended resources that a claim uses, minus those that `pod` is already charged for.
/// `pod` is the pod that the scheduler created the claim for, if any. `class` looks up a
/// DeviceClass by name.
pub fn of_claim(
    claim: &ResourceClaim,
    class: impl Fn(&str) -> Option<Arc<DeviceClass>>,
    pod: Option<&Pod>,
    now: Timestamp,
) -> ResourceList {
    let mut used = ResourceList::new();
    for (name, count) in usage::devices(claim) {
        // The quota's resource name is the DeviceClass's name plus this suffix.
        let name = name.trim_end_matches(usage::DEVICES_SUFFIX);
        // The devices count under the class's `extendedResourceName`, if it has one, and always
        // under its implicit name.
        let explicit =
            class(name).and_then(|class| class.spec.as_ref()?.extended_resource_name.clone());
        let names = explicit.into_iter().chain([format!("{IMPLICIT}{name}")]);
        resources::add(
            &mut used,
            &names
                .map(|resource| (format!("requests.{resource}"), count))
                .collect(),
        );
    }
    // Subtract the amounts that the pod is charged, and drop the resources with nothing left.
    let pod = pod.filter(|pod| pod.metadata.namespace == claim.metadata.namespace);
    let charged = pod
        .map(|pod| usage::of_object(Pod::resource_type(), pod, now))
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
        // The claim requests three devices. The pod is already charged for two of them as
        // `e.com/gpu`.
        for (pod, expected) in [(None, [3, 3]), (Some(&pod), [1, 3])] {
            let used = of_claim(&claim, class, pod, Timestamp::UNIX_EPOCH);
            let names = [
                "requests.e.com/gpu",
                "requests.deviceclass.resource.kubernetes.io/gpu",
            ];
            assert_eq!(names.map(|name| used[name].value()), expected);
        }
    }
}
