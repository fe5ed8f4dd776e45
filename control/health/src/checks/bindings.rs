//! Finds RoleBindings and ClusterRoleBindings that grant nothing, because their role does not exist.

use crate::report::Finding;
use crate::scan::{RACE_GRACE_SECONDS, Scan};
use serde::Deserialize;

const BINDINGS: [&str; 2] = [
    "clusterrolebindings.rbac.authorization.k8s.io",
    "rolebindings.rbac.authorization.k8s.io",
];

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Binding {
    role_ref: RoleRef,
}

#[derive(Deserialize)]
struct RoleRef {
    kind: String,
    name: String,
}

pub(crate) fn check(scan: &Scan<'_>) {
    const ROLES: &str = "roles.rbac.authorization.k8s.io";
    const CLUSTER_ROLES: &str = "clusterroles.rbac.authorization.k8s.io";
    for (entry, binding) in BINDINGS
        .into_iter()
        .flat_map(|resource| scan.objects::<Binding>(resource))
    {
        let RoleRef { kind, name } = binding.role_ref;
        let (resource, namespace) = match kind.as_str() {
            "Role" => (ROLES, entry.meta.namespace.as_str()),
            _ => (CLUSTER_ROLES, ""),
        };
        // A role counts as missing only if the user may list roles of its kind.
        let is_missing = scan.listable_kind(resource).is_some()
            && scan.get(resource, namespace, &name).is_none();
        // Skip a new binding, because its role may be created in the next few seconds.
        if !is_missing || scan.age(entry.meta.created) <= RACE_GRACE_SECONDS {
            continue;
        }
        let mut cause = format!("It grants nothing, because {kind} {name} does not exist.");
        if resource == ROLES && scan.get(CLUSTER_ROLES, "", &name).is_some() {
            cause += " A ClusterRole has that name.";
        }
        let about = scan.reference(entry);
        scan.add(Finding::warning(&about, "RoleNotFound", cause));
    }
}
