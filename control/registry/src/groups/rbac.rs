//! Kinds of the group `rbac.authorization.k8s.io`.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};

use crate::resource::{Resource, Typed};

pub mod binding;
pub mod role;

/// The strategies of this module's kinds.
pub(crate) const RESOURCES: &[&dyn Resource] = &[
    &Typed::<ClusterRole>::NEW,
    &Typed::<ClusterRoleBinding>::NEW,
    &Typed::<Role>::NEW,
    &Typed::<RoleBinding>::NEW,
];
