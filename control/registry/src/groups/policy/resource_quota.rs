//! Normalization and validation of ResourceQuotas. Follows upstream's `ValidateResourceQuota`.

use std::collections::BTreeSet;

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::{ResourceQuota, ScopedResourceSelectorRequirement};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::usage::{COMPUTE, COUNTED, scopes};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::{validation::names, validation::quantities};

const SCOPES: &[&str] = &[
    "BestEffort",
    "CrossNamespacePodAffinity",
    "NotBestEffort",
    "NotTerminating",
    "PriorityClass",
    "Terminating",
    "VolumeAttributesClass",
];
/// The standard quota resources that are in neither `COMPUTE` (CPU and memory) nor `COUNTED` (most
/// object counts).
const OTHER_STANDARD_RESOURCES: &[&str] = &[
    "ephemeral-storage",
    "limits.ephemeral-storage",
    "pods",
    "requests.ephemeral-storage",
    "requests.storage",
    "services.loadbalancers",
    "services.nodeports",
];

impl Strategy for ResourceQuota {
    const RETURN_DELETED_OBJECT: bool = true;

    fn normalise(&mut self) {
        if let Some(spec) = &mut self.spec {
            quantities::normalise(&mut spec.hard);
        }
        if let Some(status) = &mut self.status {
            quantities::normalise(&mut status.hard);
            quantities::normalise(&mut status.used);
        }
    }

    fn quantities(&self) -> Vec<&Quantity> {
        let status = self
            .status
            .iter()
            .flat_map(|status| [&status.hard, &status.used]);
        self.spec
            .iter()
            .map(|spec| &spec.hard)
            .chain(status)
            .flatten()
            .flat_map(|list| list.values())
            .collect()
    }

    standard_methods!(prepare_create, prepare_update, prepare_status);

    fn validate(&self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        let hard = self.spec.iter().map(|spec| &spec.hard);
        let standard_resources: Vec<&str> = hard
            .flat_map(|hard| validate_amounts(&mut errors, hard, &at.child("hard")))
            .collect();
        // This list has the entries of `spec.scopes` first, and then those of `spec.scopeSelector`.
        let all_scopes = scopes(self);
        let plain_scope_count = self
            .spec
            .iter()
            .flat_map(|spec| spec.scopes.iter().flatten())
            .count();
        let named: BTreeSet<&str> = all_scopes
            .iter()
            .map(|scope| scope.scope_name.as_str())
            .collect();
        for (index, scope) in all_scopes.iter().enumerate() {
            let at = at.child(if index < plain_scope_count {
                "scopes"
            } else {
                "scopeSelector.matchExpressions"
            });
            validate_scope(&mut errors, scope, &standard_resources, &at);
            // For example, `NotBestEffort` conflicts with `BestEffort`.
            let opposite = scope.scope_name.strip_prefix("Not");
            if opposite.is_some_and(|opposite| named.contains(opposite)) {
                errors.invalid(&at, scope.scope_name.as_str(), "conflicting scopes");
            }
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut error_list = ErrorList::new();
        let plain_scopes = |quota: &Self| -> BTreeSet<String> {
            let lists = quota.spec.iter().flat_map(|spec| &spec.scopes);
            lists.flatten().cloned().collect()
        };
        error_list.immutable(
            &FieldPath::Root.child("spec").child("scopes"),
            &plain_scopes(self),
            &plain_scopes(old),
        );
        let mut errors = self.validate();
        errors.extend(error_list.into_errors());
        errors
    }
}

/// Validates a quota's resource names and amounts, and returns the names of the standard resources
/// among them.
pub(crate) fn validate_amounts<'a>(
    errors: &mut ErrorList,
    list: &'a Option<quantities::QuantityMap>,
    at: &FieldPath,
) -> Vec<&'a str> {
    let mut standard = Vec::new();
    for (name, amount) in list.iter().flatten() {
        let (at, name) = (at.key(name), name.as_str());
        errors.report_problems(&at, name, names::qualified_name(name));
        quantities::validate_amount(errors, name, amount, &at);
        let is_huge_pages = name
            .trim_start_matches("requests.")
            .starts_with("hugepages-");
        if [COMPUTE, COUNTED, OTHER_STANDARD_RESOURCES]
            .iter()
            .any(|names| names.contains(&name))
        {
            standard.push(name);
        } else if !name.contains('/') && !is_huge_pages {
            errors.invalid(&at, name, "must be a standard resource for quota");
        }
    }
    standard
}

/// Validates one scope. `resources` are the standard resources that the quota limits, and the scope
/// must apply to all of them.
fn validate_scope(
    errors: &mut ErrorList,
    scope: &ScopedResourceSelectorRequirement,
    resources: &[&str],
    at: &FieldPath,
) {
    let name = scope.scope_name.as_str();
    if !SCOPES.contains(&name) {
        return errors.invalid(at, name, "unsupported scope");
    }
    let applies = |resource: &&str| match name {
        "BestEffort" => *resource == "pods",
        "VolumeAttributesClass" => {
            matches!(*resource, "persistentvolumeclaims" | "requests.storage")
        }
        // All other scopes select pods.
        _ => {
            *resource == "pods"
                || COMPUTE.contains(resource)
                || resource.ends_with("ephemeral-storage")
        }
    };
    if !resources.iter().all(applies) {
        errors.invalid(at, name, "unsupported scope applied to resource");
    }
    // Only `PriorityClass` and `VolumeAttributesClass` select by a value, the name of a class.
    let operators: &[&str] = if name.ends_with("Class") {
        &["DoesNotExist", "Exists", "In", "NotIn"]
    } else {
        &["Exists"]
    };
    errors.one_of(&at.child("operator"), Some(&scope.operator), operators);
    // This matches the operators `In` and `NotIn`.
    let needs_values = scope.operator.ends_with("In");
    let has_values = scope
        .values
        .as_ref()
        .is_some_and(|values| !values.is_empty());
    if needs_values != has_values {
        errors.invalid_without_value(
            &at.child("values"),
            "must be given for the operators In and NotIn, and for no other",
        );
    }
}
