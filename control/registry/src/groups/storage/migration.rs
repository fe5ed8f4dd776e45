//! StorageVersionMigrations. Follows `pkg/apis/storagemigration/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;

use crate::strategy::{Strategy, standard_methods};
use crate::validation::conditions::{self, is_true};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

impl Strategy for StorageVersionMigration {
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    // The status starts empty, and an update of the object keeps the old status.
    standard_methods!(prepare_create, prepare_update);

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        crate::meta::reset_for_status_update(&mut self.metadata, &old.metadata);
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let target = self.spec.clone().unwrap_or_default().resource;
        let spec_at = FieldPath::Root.child("spec");
        let at = spec_at.child("resource");
        errors.required_name(
            &at.child("resource"),
            &target.resource,
            names::dns_1035_label,
        );
        if !target.group.is_empty() {
            errors.report_problems(
                &at.child("group"),
                &target.group,
                names::dns_subdomain(&target.group),
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        errors.immutable(&FieldPath::Root.child("spec"), &self.spec, &old.spec);
        errors.into_errors()
    }

    fn validate_status(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let status_at = FieldPath::Root.child("status");
        let [new, old] = [self, old].map(|migration| migration.status.clone().unwrap_or_default());
        let version_at = status_at.child("resourceVersion");
        if non_empty(&old.resource_version).is_some() {
            errors.immutable(&version_at, &new.resource_version, &old.resource_version);
        } else if let Some(version) =
            non_empty(&new.resource_version).filter(|version| version.parse::<u64>().is_err())
        {
            errors.invalid(&version_at, version, "must be a resource version");
        }
        let at = status_at.child("conditions");
        let max_conditions = usize::MAX;
        conditions::validate(&mut errors, &new.conditions, max_conditions, &at);
        if is_true(&new.conditions, "Succeeded") && is_true(&new.conditions, "Failed") {
            errors.invalid_without_value(
                &at,
                "Both success and failed conditions cannot be true at the same time",
            );
        }
        for (kind, name) in [("Succeeded", "Success"), ("Failed", "Failed")] {
            if is_true(&old.conditions, kind) && !is_true(&new.conditions, kind) {
                errors.invalid_without_value(
                    &at,
                    format!("{name} condition cannot be set to false once it is true"),
                );
            }
        }
        errors.into_errors()
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has three columns: the operation, a JSON merge patch of `base`,
    // and a part of the expected error. The last is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn a_finished_migration_stays_finished() {
        let base = json!({"metadata": {"name": "a"}, "spec": {"resource": {"resource": "secrets"}},
            "status": {"conditions": [{"type": "Failed", "status": "True", "reason": "R", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
        assert_errors("StorageVersionMigration", &base, &[
            (Status, json!({"status": {"resourceVersion": "5"}}), ""),
            (Status, json!({"status": {"conditions": null}}), "cannot be set to false"),
            (Status, json!({"status": {"conditions": [{"type": "Failed", "status": "True", "reason": "R"}]}}), "lastTransitionTime: Required"),
            (Create, json!({"spec": {"resource": {"resource": ""}}}), "Required"),
            (Update, json!({"spec": {"resource": {"group": "apps"}}}), "immutable"),
        ]);
    }
}
