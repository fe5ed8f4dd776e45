//! Validation of DeviceClasses.

use caravel_api::FieldErrors;
use k8s_openapi::api::resource::v1::DeviceClass;

use super::fields::{self, LIST_MAX};
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::quantities;

impl Strategy for DeviceClass {
    const RETURN_DELETED_OBJECT: bool = true;
    const TRACKS_GENERATION: bool = true;

    fn apply_defaults(&mut self) {
        self.spec.get_or_insert_default();
    }

    // Adds the usual methods for a kind whose generation increases when its spec changes.
    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        let spec = self.spec.clone().unwrap_or_default();
        fields::selectors(&mut errors, &spec.selectors, &at);
        errors.validate_bounded_list(
            &at.child("config"),
            &spec.config,
            LIST_MAX,
            |errors, config, at| {
                fields::opaque(errors, config.opaque.as_ref(), at);
            },
        );
        if let Some(name) = spec
            .extended_resource_name
            .filter(|name| !quantities::is_extended(name))
        {
            errors.invalid(
                &at.child("extendedResourceName"),
                name,
                "must be a valid extended resource name",
            );
        }
        errors.into_errors()
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has three parts: the verb, a JSON merge patch that is applied to
    // `base`, and a substring of the expected error. The substring is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn classes_are_validated() {
        let base = json!({"metadata": {"name": "gpu"}});
        assert_errors("DeviceClass", &base, &[
            (Create, json!({"spec": {"selectors": [{"cel": {"expression": "cel.bind(d, device.attributes['e.com'], d.size > 1)"}}]}}), ""),
            (Create, json!({"spec": {"selectors": [{"cel": {"expression": "device.driver =="}}]}}), "compilation failed"),
            (Create, json!({"spec": {"selectors": [{}]}}), "cel: Required"),
            (Create, json!({"spec": {"config": [{"opaque": {"driver": "d", "parameters": [1]}}]}}), "JSON object"),
            (Create, json!({"spec": {"extendedResourceName": "cpu"}}), "extended resource"),
        ]);
    }
}
