//! Older API versions that are served by conversion and have no Rust type, newest first.
//!
//! Each block of `older!` starts with the module of `kinds/` that declares the kind's storage
//! version, and the kind. Each line of the block has four columns: the group as OpenAPI schema
//! names spell it, the older version, the API group, and the conversion (see `versions/`). The
//! plural, scope, verbs and so on are copied from the storage version. The schemas are in
//! `caravel_schema`'s `data/older.tsv`, unless `k8s-openapi` has them.
//!
//! A kind's former groups, such as `extensions`, come last, so that clients prefer its current
//! group.

use super::{NameList, ResourceType, Storage, Text};
use crate::catalog::conversion::Conversion;
use crate::catalog::versions::{autoscaling as hpa, beta, ingress};

/// Defines `RESOURCE_TYPES` with one row for each older version.
macro_rules! older {
    ($( $module:ident $kind:literal { $( $schema_group:literal $version:literal $group:literal $conversion:path; )* } )*) => {
        pub(super) const RESOURCE_TYPES: &[ResourceType] = &[$($(
            find_kind(super::$module::RESOURCE_TYPES, $kind).older(
                $group,
                $version,
                concat!("io.k8s.api.", $schema_group, ".", $version, ".", $kind),
                &$conversion,
            ),
        )*)*];
    };
}

older! {
    autoscaling "HorizontalPodAutoscaler" {
        "autoscaling" "v1" "autoscaling" hpa::V1;
        "autoscaling" "v2beta2" "autoscaling" hpa::V2BETA2;
        "autoscaling" "v2beta1" "autoscaling" hpa::V2BETA1;
    }
    workload "Deployment" {
        "apps" "v1beta2" "apps" beta::APPS_V1BETA2;
        "apps" "v1beta1" "apps" beta::APPS_DEPLOYMENT;
        "extensions" "v1beta1" "extensions" beta::EXTENSIONS_DEPLOYMENT;
    }
    workload "DaemonSet" {
        "apps" "v1beta2" "apps" beta::APPS_V1BETA2;
        "extensions" "v1beta1" "extensions" beta::ON_DELETE_WORKLOAD;
    }
    workload "ReplicaSet" {
        "apps" "v1beta2" "apps" beta::APPS_V1BETA2;
        "extensions" "v1beta1" "extensions" beta::REPLICA_SET;
    }
    workload "StatefulSet" {
        "apps" "v1beta2" "apps" beta::APPS_V1BETA2;
        "apps" "v1beta1" "apps" beta::ON_DELETE_WORKLOAD;
    }
    workload "ControllerRevision" {
        "apps" "v1beta2" "apps" beta::CONTROLLER_REVISION;
        "apps" "v1beta1" "apps" beta::CONTROLLER_REVISION;
    }
    batch "CronJob" {
        "batch" "v1beta1" "batch" beta::CRON_JOB;
    }
    policy "PodDisruptionBudget" {
        "policy" "v1beta1" "policy" beta::POD_DISRUPTION_BUDGET;
    }
    network "Ingress" {
        "networking" "v1beta1" "networking.k8s.io" ingress::V1BETA1;
        "extensions" "v1beta1" "extensions" ingress::V1BETA1;
    }
    policy "PriorityClass" {
        "scheduling" "v1beta1" "scheduling.k8s.io" beta::PRIORITY_CLASS;
    }
    storage "StorageClass" {
        "storage" "v1beta1" "storage.k8s.io" beta::UNTIL_1_22;
    }
    extension "APIService" {
        "apiregistration" "v1beta1" "apiregistration.k8s.io" beta::UNTIL_1_22;
    }
    access "ClusterRole" {
        "rbac" "v1beta1" "rbac.authorization.k8s.io" beta::RBAC;
    }
    access "ClusterRoleBinding" {
        "rbac" "v1beta1" "rbac.authorization.k8s.io" beta::RBAC;
    }
    access "Role" {
        "rbac" "v1beta1" "rbac.authorization.k8s.io" beta::RBAC;
    }
    access "RoleBinding" {
        "rbac" "v1beta1" "rbac.authorization.k8s.io" beta::RBAC;
    }
}

impl ResourceType {
    /// Copies this resource type for an older version. `definition` is the name of its OpenAPI
    /// schema.
    const fn older(
        &self,
        group: &'static str,
        version: &'static str,
        definition: &'static str,
        conversion: &'static Conversion,
    ) -> ResourceType {
        // A former group gets no short names or categories: the short names would be ambiguous, and
        // the categories would list objects twice.
        let (short_names, categories): (&[_], &[_]) = if str_eq(group, self.group.as_static()) {
            (self.short_names.as_static(), self.categories.as_static())
        } else {
            (&[], &[])
        };
        ResourceType {
            group: Text::new(group),
            version: Text::new(version),
            kind: Text::new(self.kind.as_static()),
            plural: Text::new(self.plural.as_static()),
            singular: Text::new(self.singular.as_static()),
            short_names: NameList::Fixed(short_names),
            categories: NameList::Fixed(categories),
            scope: self.scope,
            verbs: self.verbs,
            subresources: self.subresources,
            storage: Storage::new(
                self.storage.group.as_static(),
                self.storage.plural.as_static(),
            ),
            definition: Text::new(definition),
            conversion: Some(conversion),
            custom: None,
        }
    }
}

const fn find_kind(resource_types: &'static [ResourceType], kind: &str) -> &'static ResourceType {
    let mut at = 0;
    while at < resource_types.len() {
        if str_eq(resource_types[at].kind.as_static(), kind) {
            return &resource_types[at];
        }
        at += 1;
    }
    panic!("the named file does not declare this kind")
}

const fn str_eq(a: &str, b: &str) -> bool {
    let (a, b) = (a.as_bytes(), b.as_bytes());
    if a.len() != b.len() {
        return false;
    }
    let mut at = 0;
    while at < a.len() {
        if a[at] != b[at] {
            return false;
        }
        at += 1;
    }
    true
}
