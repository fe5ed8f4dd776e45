//! Validation of ConfigMaps. The keys must be valid file names, the total size is limited, and a
//! ConfigMap can be marked immutable.
//!
//! Follows `ValidateConfigMap` and `ValidateConfigMapUpdate` of `pkg/apis/core/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::ConfigMap;

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

/// The maximum total size of the values of a ConfigMap or Secret, in bytes.
pub const DATA_MAX: usize = 1024 * 1024;
pub const IMMUTABLE_MESSAGE: &str = "field is immutable when `immutable` is set";

impl Strategy for ConfigMap {
    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let data_at = FieldPath::Root.child("data");
        let binary_at = FieldPath::Root.child("binaryData");
        let mut size = 0;
        for (key, value) in self.data.iter().flatten() {
            errors.report_problems(&data_at.key(key), key, names::config_key(key));
            if self
                .binary_data
                .as_ref()
                .is_some_and(|binary| binary.contains_key(key))
            {
                errors.invalid(
                    &data_at.key(key),
                    key.as_str(),
                    "duplicate of key present in binaryData",
                );
            }
            size += value.len();
        }
        for (key, value) in self.binary_data.iter().flatten() {
            errors.report_problems(&binary_at.key(key), key, names::config_key(key));
            size += value.0.len();
        }
        if size > DATA_MAX {
            // The limit applies to both fields together, so the error names no field.
            errors.too_long(&FieldPath::Root.child(""), DATA_MAX);
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut immutability_errors = ErrorList::new();
        if old.immutable == Some(true) {
            for (name, changed) in [
                ("immutable", self.immutable != Some(true)),
                ("data", self.data != old.data),
                ("binaryData", self.binary_data != old.binary_data),
            ] {
                if changed {
                    immutability_errors.forbidden(&FieldPath::Root.child(name), IMMUTABLE_MESSAGE);
                }
            }
        }
        let mut errors = immutability_errors.into_errors();
        errors.extend(self.validate());
        errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The message of an empty list of errors.
    const NO_ERROR: &str = "[]";

    #[test]
    fn config_maps() {
        let map = |value| serde_json::from_value::<ConfigMap>(value).unwrap();
        for (given, want) in [
            (json!({"data": {"a.b": "c"}}), NO_ERROR),
            (
                json!({"data": {"a b": "c"}}),
                "data[a b]: Invalid value: \"a b\": a valid config key must consist",
            ),
            (
                json!({"data": {"a": "c"}, "binaryData": {"a": "YQ=="}}),
                "data[a]: Invalid value: \"a\": duplicate of key present in binaryData",
            ),
            (
                json!({"data": {"a": "x".repeat(DATA_MAX + 1)}}),
                "Too long: may not be more than 1048576 bytes",
            ),
        ] {
            let message = map(given).validate().message();
            assert!(message.contains(want), "{message}");
        }
        let immutable_map = map(json!({"immutable": true, "data": {"a": "b"}}));
        // This update has two errors: it changes `data`, and it unsets `immutable`.
        assert_eq!(
            map(json!({"data": {"a": "c"}}))
                .validate_update(&immutable_map)
                .len(),
            2
        );
        assert_eq!(immutable_map.validate_update(&immutable_map).len(), 0);
    }
}
