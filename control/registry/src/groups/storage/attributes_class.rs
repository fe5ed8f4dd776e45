//! Validates VolumeAttributesClasses. Follows `pkg/apis/storage/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::storage::v1::VolumeAttributesClass;

use super::class;
use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};

impl Strategy for VolumeAttributesClass {
    const RETURN_DELETED_OBJECT: bool = true;

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        // The driver name and the parameters have the same rules as in a StorageClass.
        class::provisioner(
            &mut errors,
            &self.driver_name,
            &FieldPath::Root.child("driverName"),
        );
        class::parameters(&mut errors, self.parameters.as_ref());
        if self.parameters.is_none() {
            errors.required(
                &FieldPath::Root.child("parameters"),
                "must contain at least one key/value pair",
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        for (field, changed) in [
            ("driverName", self.driver_name != old.driver_name),
            ("parameters", self.parameters != old.parameters),
        ] {
            if changed {
                errors.forbidden(
                    &FieldPath::Root.child(field),
                    format!("updates to {field} are forbidden."),
                );
            }
        }
        errors.into_errors()
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the request, a JSON merge patch of `base`, and a part of
    // the expected error, which is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn parameters_are_required_and_immutable() {
        let base = json!({"metadata": {"name": "a"}, "driverName": "e.com/d", "parameters": {"iops": "1"}});
        assert_errors("VolumeAttributesClass", &base, &[
            (Create, json!({}), ""),
            (Create, json!({"parameters": null}), "parameters: Required"),
            (Create, json!({"driverName": ""}), "driverName: Required"),
            (Update, json!({"parameters": {"iops": "2"}}), "updates to parameters are forbidden"),
        ]);
    }
}
