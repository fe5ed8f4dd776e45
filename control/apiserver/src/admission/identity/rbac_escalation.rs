//! Prevents privilege escalation: nobody grants RBAC permissions that they do not hold.
//! Upstream: pkg/registry/rbac/{role,rolebinding,...}/policybased.

use crate::admission::{Admission, Operation};
use caravel_api::ApiError;
use caravel_auth::escalation::{Escalation, check_aggregation, check_binding, check_role};
use caravel_registry::Object;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};

/// The namespace of a cluster-scoped object.
const NO_NAMESPACE: &str = "";

/// Checks a write to a role or a binding. Members of `system:masters` are exempt, and so is an
/// update that leaves the granted permissions unchanged.
pub(crate) fn escalation(
    write: &mut Admission<'_>,
    object: &mut Option<&mut dyn Object>,
    old: Option<&dyn Object>,
) -> Result<(), ApiError> {
    if write.operation == Operation::Delete
        || write.target.resource_type.group != "rbac.authorization.k8s.io"
        || write.user.is_master()
    {
        return Ok(());
    }
    let Some(object) = object.as_deref() else {
        return Ok(());
    };
    let checked = if let Some(new) = object.typed::<Role>() {
        admit_role(write, new, old.and_then(|old| old.typed()))
    } else if let Some(new) = object.typed::<ClusterRole>() {
        admit_cluster_role(write, new, old.and_then(|old| old.typed()))
    } else if let Some(new) = object.typed::<RoleBinding>() {
        admit_role_binding(write, new, old.and_then(|old| old.typed()))
    } else if let Some(new) = object.typed::<ClusterRoleBinding>() {
        admit_cluster_role_binding(write, new, old.and_then(|old| old.typed()))
    } else {
        return Ok(());
    };
    checked.map_err(|refused| match refused {
        Escalation::Forbidden(why) => write.forbidden(why),
        Escalation::NoSuchRole { resource, name } => {
            ApiError::not_found_in("rbac.authorization.k8s.io", resource, &name)
        }
    })
}

fn admit_role(write: &Admission<'_>, new: &Role, old: Option<&Role>) -> Result<(), Escalation> {
    let is_unchanged = old.is_some_and(|old| old.rules == new.rules);
    if is_unchanged {
        return Ok(());
    }
    let (namespace, name) = (write.target.namespace.as_str(), write.target.name.as_str());
    let rules = new.rules.as_deref().unwrap_or_default();
    check_role(write.user, "roles", namespace, name, rules, &write.view())
}

fn admit_cluster_role(
    write: &Admission<'_>,
    new: &ClusterRole,
    old: Option<&ClusterRole>,
) -> Result<(), Escalation> {
    let is_unchanged = old
        .is_some_and(|old| old.rules == new.rules && old.aggregation_rule == new.aggregation_rule);
    if is_unchanged {
        return Ok(());
    }
    let (name, view) = (write.target.name.as_str(), write.view());
    let rules = new.rules.as_deref().unwrap_or_default();
    check_role(write.user, "clusterroles", NO_NAMESPACE, name, rules, &view)?;
    if new.aggregation_rule.is_some() {
        check_aggregation(write.user, name, &view)?;
    }
    Ok(())
}

fn admit_role_binding(
    write: &Admission<'_>,
    new: &RoleBinding,
    old: Option<&RoleBinding>,
) -> Result<(), Escalation> {
    let is_unchanged =
        old.is_some_and(|old| old.role_ref == new.role_ref && old.subjects == new.subjects);
    if is_unchanged {
        return Ok(());
    }
    let namespace = write.target.namespace.as_str();
    check_binding(write.user, namespace, &new.role_ref, &write.view())
}

fn admit_cluster_role_binding(
    write: &Admission<'_>,
    new: &ClusterRoleBinding,
    old: Option<&ClusterRoleBinding>,
) -> Result<(), Escalation> {
    let is_unchanged =
        old.is_some_and(|old| old.role_ref == new.role_ref && old.subjects == new.subjects);
    if is_unchanged {
        return Ok(());
    }
    check_binding(write.user, NO_NAMESPACE, &new.role_ref, &write.view())
}
