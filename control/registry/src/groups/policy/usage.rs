//! Computes an object's usage of a ResourceQuota, for both admission and the quota controller.
//!
//! [`covers`] decides whether a quota's scopes select an object. [`of_object`] returns the amounts
//! that the object is charged, under the names that a quota's `spec.hard` uses. For example, a
//! running pod that requests 100m of CPU is charged:
//!
//! ```text
//! count/pods: 1    pods: 1    requests.cpu: 100m    cpu: 100m
//! ```
//!
//! Follows `pkg/quota/v1/evaluator/core`.

use std::any::Any;

use caravel_api::storage::claim_class;
use caravel_api::{Quantity, ResourceType, time};
use caravel_pod::resources::{self, ResourceList};
use caravel_pod::{qos, status};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, Pod, PodSpec, ResourceQuota, ScopedResourceSelectorRequirement as Scope,
    Service,
};
use k8s_openapi::api::resource::v1::ResourceClaim;

/// The CPU and memory resources. If a quota limits one of these resources, every container must
/// specify that resource.
pub const COMPUTE: &[&str] = &[
    "cpu",
    "limits.cpu",
    "limits.memory",
    "memory",
    "requests.cpu",
    "requests.memory",
];
/// The resources whose object count also has a quota name without the `count/` prefix.
pub const COUNTED: &[&str] = &[
    "configmaps",
    "persistentvolumeclaims",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];

/// Appended to a DeviceClass's name, this gives the quota name for its requested devices.
pub(super) const DEVICES_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";

/// Returns the quota's `scopes` and `scopeSelector` as one list.
pub fn scopes(quota: &ResourceQuota) -> Vec<Scope> {
    let Some(spec) = &quota.spec else {
        return Vec::new();
    };
    let plain = spec.scopes.iter().flatten().map(|name| Scope {
        scope_name: name.clone(),
        operator: "Exists".into(),
        values: None,
    });
    plain
        .chain(
            spec.scope_selector
                .iter()
                .flat_map(|selector| selector.match_expressions.iter().flatten().cloned()),
        )
        .collect()
}

/// Whether a quota of these scopes covers the object.
pub fn covers(scopes: &[Scope], object: &dyn Any) -> bool {
    scopes.is_empty() || ScopeFacts::of(object).covered_by(scopes)
}

/// The properties of an object that quota scopes select by.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ScopeFacts {
    /// An object that only quotas without scopes cover. This variant sorts first.
    Other,
    Pod {
        has_deadline: bool,
        best_effort: bool,
        crosses_namespaces: bool,
        priority_class: Option<String>,
    },
    /// A PersistentVolumeClaim, with its VolumeAttributesClasses. While the volume is being
    /// modified, the claim counts for the class in its spec, the current class and the target of
    /// the modification.
    Claim { classes: Vec<String> },
}

impl ScopeFacts {
    pub fn of(object: &dyn Any) -> Self {
        if let Some(spec) = object
            .downcast_ref::<Pod>()
            .and_then(|pod| pod.spec.as_ref())
        {
            return ScopeFacts::Pod {
                has_deadline: spec.active_deadline_seconds.is_some(),
                best_effort: qos::class(spec) == "BestEffort",
                crosses_namespaces: crosses_namespaces(spec),
                priority_class: spec.priority_class_name.clone(),
            };
        }
        let Some(claim) = object.downcast_ref::<PersistentVolumeClaim>() else {
            return ScopeFacts::Other;
        };
        let status = claim.status.as_ref();
        let modifying = status.and_then(|status| status.modify_volume_status.as_ref());
        let classes = [
            claim
                .spec
                .as_ref()
                .and_then(|spec| spec.volume_attributes_class_name.as_ref()),
            status.and_then(|status| status.current_volume_attributes_class_name.as_ref()),
            modifying.and_then(|status| status.target_volume_attributes_class_name.as_ref()),
        ];
        let classes = classes
            .into_iter()
            .flatten()
            .filter(|class| !class.is_empty());
        ScopeFacts::Claim {
            classes: classes.cloned().collect(),
        }
    }

    pub fn covered_by(&self, scopes: &[Scope]) -> bool {
        scopes
            .iter()
            .all(|scope| match (scope.scope_name.as_str(), self) {
                ("Terminating", Self::Pod { has_deadline, .. }) => *has_deadline,
                ("NotTerminating", Self::Pod { has_deadline, .. }) => !has_deadline,
                ("BestEffort", Self::Pod { best_effort, .. }) => *best_effort,
                ("NotBestEffort", Self::Pod { best_effort, .. }) => !best_effort,
                (
                    "CrossNamespacePodAffinity",
                    Self::Pod {
                        crosses_namespaces, ..
                    },
                ) => *crosses_namespaces,
                ("PriorityClass", Self::Pod { priority_class, .. }) => {
                    selects(scope, priority_class.as_ref())
                }
                ("VolumeAttributesClass", Self::Claim { classes }) => {
                    // For a claim without any class, `first` is `None`, which a scope may select.
                    selects(scope, classes.first())
                        || classes.iter().any(|class| selects(scope, Some(class)))
                }
                _ => false,
            })
    }
}

/// Whether the scope's operator and values select an object with this class, or without any.
fn selects(scope: &Scope, class: Option<&String>) -> bool {
    let listed = scope
        .values
        .iter()
        .flatten()
        .any(|value| Some(value) == class);
    match scope.operator.as_str() {
        "In" => listed,
        "NotIn" => !listed,
        "Exists" => class.is_some(),
        // The remaining operator is `DoesNotExist`.
        _ => class.is_none(),
    }
}

/// Whether any pod affinity or anti-affinity term names namespaces or has a namespace selector.
fn crosses_namespaces(pod: &PodSpec) -> bool {
    let Some(affinity) = &pod.affinity else {
        return false;
    };
    let attracting = affinity.pod_affinity.iter().map(|rules| {
        (
            &rules.required_during_scheduling_ignored_during_execution,
            &rules.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let repelling = affinity.pod_anti_affinity.iter().map(|rules| {
        (
            &rules.required_during_scheduling_ignored_during_execution,
            &rules.preferred_during_scheduling_ignored_during_execution,
        )
    });
    let mut terms = attracting
        .chain(repelling)
        .flat_map(|(required, preferred)| {
            required.iter().flatten().chain(
                preferred
                    .iter()
                    .flatten()
                    .map(|term| &term.pod_affinity_term),
            )
        });
    terms.any(|term| term.namespaces.is_some() || term.namespace_selector.is_some())
}

/// Returns what `count` objects of a kind add to the quotas on the number of objects.
pub fn of_count(resource_type: &ResourceType, count: i64) -> ResourceList {
    let name = resource_type.storage_type().group_resource();
    let count = Quantity::from_value(count);
    let mut used = ResourceList::from([(format!("count/{name}"), count)]);
    if COUNTED.contains(&name.as_str()) {
        used.insert(name, count);
    }
    used
}

/// Returns when a terminating pod stops counting against quota, which is the end of its grace
/// period. The pod may remain for much longer if its node is down, and meanwhile the pod's
/// replacement needs the quota.
pub fn counts_until(pod: &Pod) -> Option<Timestamp> {
    let meta = &pod.metadata;
    Some(time::after(
        meta.deletion_timestamp.as_ref()?.0,
        meta.deletion_grace_period_seconds?,
    ))
}

/// Whether the pod is charged more than `count/pods`. It is not once it has terminated, or once its
/// grace period has expired.
fn uses_resources(pod: &Pod, now: Timestamp) -> bool {
    !status::is_terminal(pod) && counts_until(pod).is_none_or(|until| now < until)
}

/// Returns the amounts that an object is charged. Every object is counted. Pods, Services,
/// PersistentVolumeClaims and ResourceClaims are also charged for what they request.
pub fn of_object(resource_type: &ResourceType, object: &dyn Any, now: Timestamp) -> ResourceList {
    let mut used = of_count(resource_type, 1);
    let one = Quantity::from_value(1);
    if let Some(pod) = object.downcast_ref::<Pod>()
        // `reserved` is the spec with the larger amounts of any resize in progress.
        && let Some(spec) = &caravel_pod::resize::reserved(pod)
        && uses_resources(pod, now)
    {
        used.insert("pods".into(), one);
        used.extend(by_quota_names(
            resources::requests(spec),
            resources::limits(spec),
        ));
    }
    if let Some(spec) = object
        .downcast_ref::<Service>()
        .and_then(|service| service.spec.as_ref())
    {
        let node_ports = spec
            .ports
            .iter()
            .flatten()
            .map(|port| i64::from(port.node_port.is_some_and(|port| port > 0)))
            .sum();
        used.insert(
            "services.nodeports".into(),
            Quantity::from_value(node_ports),
        );
        if spec.type_.as_deref() == Some("LoadBalancer") {
            used.insert("services.loadbalancers".into(), one);
        }
    }
    if let Some(claim) = object.downcast_ref::<PersistentVolumeClaim>() {
        let class = format!("{}.storageclass.storage.k8s.io", claim_class(claim));
        used.insert(format!("{class}/persistentvolumeclaims"), one);
        if let Some(size) = storage(claim) {
            used.insert("requests.storage".into(), size);
            used.insert(format!("{class}/requests.storage"), size);
        }
    }
    if let Some(claim) = object.downcast_ref::<ResourceClaim>() {
        resources::add(&mut used, &devices(claim));
    }
    used
}

/// Counts a ResourceClaim's devices by class. If a request has alternatives (`firstAvailable`),
/// each class is charged for the largest alternative that names it.
pub(super) fn devices(claim: &ResourceClaim) -> ResourceList {
    /// The maximum number of devices in an allocation. A request for all devices is charged this
    /// many.
    const MAX_DEVICES: i64 = 32;
    let requests = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.devices.as_ref()?.requests.as_ref());
    let mut used = ResourceList::new();
    for request in requests.into_iter().flatten() {
        let exact = request
            .exactly
            .iter()
            .map(|exact| (&exact.device_class_name, exact.count));
        let choices = request.first_available.iter().flatten();
        let mut largest = ResourceList::new();
        for (class, count) in
            exact.chain(choices.map(|choice| (&choice.device_class_name, choice.count)))
        {
            let count = Quantity::from_value(count.unwrap_or(MAX_DEVICES));
            let known = largest
                .entry(format!("{class}{DEVICES_SUFFIX}"))
                .or_insert(count);
            if count > *known {
                *known = count;
            }
        }
        resources::add(&mut used, &largest);
    }
    used
}

/// Returns the storage that a claim is charged for, which is the larger of its request and its
/// allocation. The request may be lowered during an expansion, but the volume still grows to what
/// was allocated.
fn storage(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    let requested = claimed(claim).remove("storage")?;
    let status = claim.status.as_ref();
    let allocated = status.and_then(|status| status.allocated_resources.as_ref());
    let allocated = resources::read(allocated).remove("storage");
    Some(
        allocated
            .filter(|size| *size > requested)
            .unwrap_or(requested),
    )
}

/// Returns the claim's `spec.resources.requests`.
pub fn claimed(claim: &PersistentVolumeClaim) -> ResourceList {
    resources::read(
        claim
            .spec
            .as_ref()
            .and_then(|spec| spec.resources.as_ref()?.requests.as_ref()),
    )
}

/// Returns requests and limits under their names in a quota, such as `limits.cpu`, `requests.cpu`
/// and `cpu`.
pub fn by_quota_names(requests: ResourceList, limits: ResourceList) -> ResourceList {
    let mut used: ResourceList = limits
        .into_iter()
        .map(|(name, amount)| (format!("limits.{name}"), amount))
        .collect();
    for (name, amount) in requests {
        used.insert(format!("requests.{name}"), amount);
        if !name.contains('/') {
            used.insert(name, amount);
        }
    }
    used
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_claim_uses_the_larger_of_its_request_and_its_allocation() {
        let kind = <PersistentVolumeClaim as caravel_api::Kind>::resource_type();
        for (allocated, expected) in [
            (json!({}), 2),
            (json!({"storage": "1"}), 2),
            (json!({"storage": "100"}), 100),
        ] {
            let claim = json!({"spec": {"resources": {"requests": {"storage": "2"}}}, "status": {"allocatedResources": allocated}});
            let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            let used = of_object(kind, &claim, Timestamp::UNIX_EPOCH);
            assert_eq!(used["requests.storage"], Quantity::from_value(expected));
        }
    }

    #[test]
    fn a_claim_counts_for_every_attributes_class_that_it_names() {
        let claim = json!({"spec": {"volumeAttributesClassName": "desired"}, "status": {
            "currentVolumeAttributesClassName": "current",
            "modifyVolumeStatus": {"status": "InProgress", "targetVolumeAttributesClassName": "target"}}});
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        for (class, expected) in [
            ("desired", true),
            ("current", true),
            ("target", true),
            ("other", false),
        ] {
            let scope = Scope {
                scope_name: "VolumeAttributesClass".into(),
                operator: "In".into(),
                values: Some(vec![class.into()]),
            };
            assert_eq!(covers(&[scope], &claim), expected, "{class}");
        }
    }
}
