//! Lists the objects that users have changed since a cluster was migrated to Caravel. Reverting the
//! migration loses these changes. An object's status, and the objects that controllers derive, do
//! not count. This module does no I/O.

use super::object::{Object, digest, text};
use super::selection::TOKEN_SECRET;
use caravel_auth::join;
use serde_json::Value;
use std::collections::BTreeMap;

/// A digest of each object, by its resource and name.
pub type Inventory = BTreeMap<String, String>;

const DERIVED: [&str; 6] = [
    "apiservices",
    "endpoints",
    "endpointslices",
    "ipaddresses",
    "leases",
    "nodes",
];
const BUILT_IN_MANAGERS: [&str; 2] = ["kube-apiserver", "kube-controller-manager"];

pub fn inventory(objects: &[Object]) -> Inventory {
    let tracked = objects.iter().filter(|object| is_tracked(object));
    tracked
        .map(|object| (object.to_string(), fingerprint(object)))
        .collect()
}

/// Describes how `objects` differ from the inventory `before`, which was taken during the
/// migration.
pub fn since(before: &Inventory, objects: &[Object]) -> Vec<String> {
    // Each existing object is removed from this copy, so that only the deleted ones remain.
    let mut deleted = before.clone();
    let mut changes = Vec::new();
    for object in objects {
        let old = deleted.remove(&object.to_string());
        match old {
            _ if !is_tracked(object) => {}
            // Caravel adds its own rules to the default roles, which is not a user's change.
            Some(_) if object.group() == "rbac.authorization.k8s.io" && is_built_in(object) => {}
            Some(old) if old != fingerprint(object) => changes.push(format!("changed {object}")),
            // A new object counts unless the control plane created it for itself.
            None if !is_built_in(object) => changes.push(format!("created {object}")),
            _ => {}
        }
    }
    changes.extend(deleted.keys().map(|name| format!("deleted {name}")));
    changes
}

/// Whether a change of the object can be a user's. This is false for objects that controllers
/// maintain: owned objects, the `DERIVED` resources, the root CA's ConfigMap and token Secrets.
/// Join tokens do not count either: the migration and the servers create them, and the old cluster
/// has no use for them.
fn is_tracked(object: &Object) -> bool {
    object.owners().is_empty()
        && !DERIVED.contains(&object.plural())
        && object.name() != "kube-root-ca.crt"
        && object.text("/type") != TOKEN_SECRET
        && object.text("/type") != join::SECRET_TYPE
}

/// Whether only the control plane has ever written the object.
fn is_built_in(object: &Object) -> bool {
    let entries = object.items("/metadata/managedFields");
    !entries.is_empty()
        && entries
            .iter()
            .all(|entry| BUILT_IN_MANAGERS.contains(&text(entry, "/manager")))
}

fn fingerprint(object: &Object) -> String {
    let metadata = &object.json["metadata"];
    let mut content = format!(
        "{} {} {}",
        metadata["uid"], metadata["labels"], metadata["generation"]
    );
    for (key, value) in metadata["annotations"].as_object().into_iter().flatten() {
        // Annotations with this prefix are skipped, because Caravel's controllers write them.
        if !key.starts_with("caravel.io/") {
            content += &format!(" {key} {value}");
        }
    }
    // `metadata.generation` already reflects changes to the spec. If the object has no generation,
    // hash its content.
    if let (Value::Null, Value::Object(fields)) = (&metadata["generation"], &object.json) {
        for (name, value) in fields {
            if !matches!(name.as_str(), "apiVersion" | "metadata" | "status") {
                content += &format!(" {name} {value}");
            }
        }
    }
    digest(&content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_writes_of_users_are_changes() {
        // Each line is `RESOURCE [NAMESPACE/]NAME [YAML]`.
        let objects = |lines: &str| Vec::from_iter(lines.lines().map(Object::parse));
        let before = objects(
            "configmaps a/edited {data: {a: b}}
            deployments.apps a/ready {metadata: {generation: 1}}
            deployments.apps a/scaled {metadata: {generation: 1}}
            secrets a/gone
            ingresses.networking.k8s.io a/annotated {metadata: {generation: 1}}
            clusterroles.rbac.authorization.k8s.io view
            pods a/replaced {metadata: {ownerReferences: [{uid: b}]}}",
        );
        let after = objects(
            "configmaps a/edited {data: {a: c}}
            deployments.apps a/ready {metadata: {generation: 1, annotations: {caravel.io/a: b}}, status: {replicas: 1}}
            deployments.apps a/scaled {metadata: {generation: 2}}
            ingresses.networking.k8s.io a/annotated {metadata: {generation: 1, annotations: {a: b}}}
            clusterroles.rbac.authorization.k8s.io view {metadata: {managedFields: [{manager: kube-apiserver}]}, rules: [{}]}
            secrets a/new
            secrets kube-system/join-token-abc {type: caravel.dev/join-token}
            services default/kubernetes {metadata: {managedFields: [{manager: kube-apiserver}]}}",
        );
        let expected = [
            "changed configmaps a/edited",
            "changed deployments.apps a/scaled",
            "changed ingresses.networking.k8s.io a/annotated",
            "created secrets a/new",
            "deleted secrets a/gone",
        ];
        assert_eq!(since(&inventory(&before), &after), expected);
    }
}
