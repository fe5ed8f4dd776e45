//! The rules for managedFields (server-side apply) that depend on the kind. The general rules are
//! in `caravel_schema::managed`. This file has two independent parts:
//!
//! - [`scope`] says which fields a write can own.
//! - [`before_apply`] corrects the ownership that is stored in an object.

use caravel_api::ResourceType;
use caravel_schema::managed::{BEFORE_FIRST_APPLY, Scope};
use serde_json::Value;

use crate::groups::aggregation;

/// Stands for the kind of any custom resource, which may have the name of a built-in kind.
const CUSTOM_RESOURCE: &str = "";

/// The fields that a write to a subresource, or to the object itself, can own. Upstream: each
/// strategy's `GetResetFields`.
pub fn scope(resource_type: &ResourceType, subresource: &str) -> Scope {
    match subresource {
        "ephemeralcontainers" => Scope::Only(&["spec.ephemeralContainers"]),
        "resize" => Scope::Only(RESIZE_FIELDS),
        _ => Scope::Except(reset_fields(resource_type, subresource)),
    }
}

/// The fields that the write cannot own, because the server resets them.
fn reset_fields(resource_type: &ResourceType, subresource: &str) -> &'static [&'static str] {
    let kind = built_in_kind(resource_type);
    match (kind, subresource) {
        (_, "approval") => &["spec", "status.certificate"],
        ("CertificateSigningRequest", "status") => &["spec", "status.conditions"],
        ("CertificateSigningRequest", _) => &["spec", "status"],
        ("Deployment", "status") => &["spec", "metadata.labels"],
        ("Pod", "status") => &[
            "spec",
            "metadata.deletionTimestamp",
            "metadata.ownerReferences",
        ],
        (_, "status") if STATUS_KEEPS_METADATA.contains(&kind) => &["spec", "metadata"],
        (_, "status") => &["spec"],
        _ if resource_type.subresource("status").is_some() => &["status"],
        _ => &[],
    }
}

/// Returns the kind's name, or [`CUSTOM_RESOURCE`].
fn built_in_kind(resource_type: &ResourceType) -> &str {
    match resource_type.custom {
        Some(_) => CUSTOM_RESOURCE,
        None => resource_type.kind.as_str(),
    }
}

/// The fields of a pod that its `resize` subresource can own.
const RESIZE_FIELDS: &[&str] = &[
    "spec.containers.resources",
    "spec.containers.resizePolicy",
    "spec.initContainers.resources",
    "spec.initContainers.resizePolicy",
    "spec.resources",
];

/// The kinds whose status updates cannot change metadata.
const STATUS_KEEPS_METADATA: &[&str] = &[
    CUSTOM_RESOURCE,
    "APIService",
    "DeviceTaintRule",
    "FlowSchema",
    "PriorityLevelConfiguration",
    "ResourceClaim",
    "ServiceCIDR",
    "ValidatingAdmissionPolicy",
    "VolumeAttachment",
];

/// The fields of one kind that the server sets, such as a Service's `clusterIP`. Releases up to
/// 0.5.0 wrongly recorded the object's creator as their owner, so the creator's next apply, which
/// omits them, would delete them. `before_apply` removes that ownership.
struct ServerSet {
    kind: &'static str,
    /// An entry of managedFields counts as wrong if it owns all of these paths. A path consists of
    /// FieldsV1 keys, separated by spaces: `f:spec f:clusterIP` means
    /// `{"f:spec": {"f:clusterIP": {}}}`. In FieldsV1, `f:` names a field, `v:` names an item of a
    /// set, and `.` stands for the parent itself.
    evidence: &'static [&'static str],
    /// Further paths that are removed from a wrong entry, along with `evidence`. `*` stands for
    /// every item of a list.
    others: &'static [&'static str],
}

const SERVER_SET: &[ServerSet] = &[
    ServerSet {
        kind: "Pod",
        evidence: &[
            "f:spec f:preemptionPolicy",
            "f:spec f:priority",
            "f:spec f:serviceAccount",
            "f:spec f:serviceAccountName",
            "f:spec f:tolerations",
        ],
        others: &[
            "f:spec f:affinity",
            "f:spec f:containers * f:env",
            "f:spec f:containers * f:envFrom",
            "f:spec f:containers * f:resources",
            "f:spec f:containers * f:volumeMounts",
            "f:spec f:imagePullSecrets",
            "f:spec f:initContainers * f:env",
            "f:spec f:initContainers * f:envFrom",
            "f:spec f:initContainers * f:resources",
            "f:spec f:initContainers * f:volumeMounts",
            "f:spec f:nodeSelector",
            "f:spec f:overhead",
            "f:spec f:priorityClassName",
            "f:spec f:resources",
            "f:spec f:topologySpreadConstraints",
            "f:spec f:volumes",
        ],
    },
    ServerSet {
        kind: "Ingress",
        evidence: &["f:metadata f:annotations f:caravel.io/ingress-claims"],
        others: &["f:spec f:ingressClassName"],
    },
    ServerSet {
        kind: "Job",
        evidence: &[
            "f:spec f:selector",
            "f:spec f:template f:metadata f:labels f:batch.kubernetes.io/controller-uid",
        ],
        others: &["f:spec f:template f:metadata f:labels"],
    },
    ServerSet {
        kind: "PersistentVolumeClaim",
        evidence: &[r#"f:metadata f:finalizers v:"kubernetes.io/pvc-protection""#],
        others: &["f:metadata f:finalizers .", "f:spec f:storageClassName"],
    },
    ServerSet {
        kind: "PersistentVolume",
        evidence: &[r#"f:metadata f:finalizers v:"kubernetes.io/pv-protection""#],
        others: &["f:metadata f:finalizers ."],
    },
    ServerSet {
        kind: "Service",
        evidence: &[
            "f:spec f:clusterIP",
            "f:spec f:clusterIPs",
            "f:spec f:ipFamilies",
            "f:spec f:ipFamilyPolicy",
        ],
        others: &[
            "f:spec f:healthCheckNodePort",
            "f:spec f:ports * f:nodePort",
        ],
    },
];

/// Removes from the managedFields of `live` the fields that an apply must neither delete nor
/// conflict with. `live` is the stored object, and `applied` is the configuration in the request.
pub fn before_apply(resource_type: &ResourceType, live: &mut Value, applied: &Value) {
    let kind = built_in_kind(resource_type);
    if kind == "APIService" {
        // An add-on may apply its own APIService over a built-in one without a conflict.
        aggregation::release_api_server_fields(live, applied);
    }
    let Some(server_set) = SERVER_SET.iter().find(|server_set| server_set.kind == kind) else {
        return;
    };
    let entries = live.pointer_mut("/metadata/managedFields");
    for entry in entries.and_then(Value::as_array_mut).into_iter().flatten() {
        // In Kubernetes, too, the manager `before-first-apply` owns the fields that the server set,
        // so its entry is correct.
        if entry["manager"] == BEFORE_FIRST_APPLY {
            continue;
        }
        let Some(fields) = entry.get_mut("fieldsV1") else {
            continue;
        };
        if server_set.evidence.iter().all(|path| owns(fields, path)) {
            for path in server_set.evidence.iter().chain(server_set.others) {
                disown(fields, path);
            }
        }
    }
}

/// Whether a FieldsV1 set contains the path.
fn owns(fields: &Value, path: &str) -> bool {
    match path.split_once(' ') {
        Some((key, rest)) => fields.get(key).is_some_and(|child| owns(child, rest)),
        None => fields.get(path).is_some(),
    }
}

/// Removes a path from a FieldsV1 set, along with the parents that become empty. An empty parent
/// would count as an owned leaf.
fn disown(fields: &mut Value, path: &str) {
    let Some(members) = fields.as_object_mut() else {
        return;
    };
    let Some((key, rest)) = path.split_once(' ') else {
        members.remove(path);
        return;
    };
    let is_empty = |child: &Value| child.as_object().is_some_and(serde_json::Map::is_empty);
    members.retain(|name, child| {
        let is_on_path = key == "*" || key == name;
        // A child that was empty from the start is an owned leaf, and stays.
        if !is_on_path || is_empty(child) {
            return true;
        }
        disown(child, rest);
        !is_empty(child)
    });
}

#[cfg(test)]
mod tests {
    use caravel_api::Kind;
    use k8s_openapi::api::core::v1::Service;
    use serde_json::json;

    use super::*;

    #[test]
    fn server_set_fields_are_disowned_by_the_creator_but_not_by_before_first_apply() {
        let all = json!({"f:spec": {
            "f:clusterIP": {}, "f:clusterIPs": {}, "f:ipFamilies": {}, "f:ipFamilyPolicy": {},
            "f:ports": {"k:{}": {"f:port": {}, "f:nodePort": {}}},
        }});
        let sent = json!({"f:spec": {"f:ports": {"k:{}": {"f:port": {}}}}});
        for (manager, expected) in [("creator", &sent), (BEFORE_FIRST_APPLY, &all)] {
            let entry = json!({"manager": manager, "fieldsV1": all});
            let mut live = json!({"metadata": {"managedFields": [entry]}});
            before_apply(Service::resource_type(), &mut live, &json!({}));
            assert_eq!(live["metadata"]["managedFields"][0]["fieldsV1"], *expected);
        }
    }
}
