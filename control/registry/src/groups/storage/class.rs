//! Defaults and validation of StorageClasses.
//!
//! Follows `ValidateStorageClass*` of `pkg/apis/storage/validation` and `pkg/apis/storage/v1/defaults.go`.

use std::collections::{BTreeMap, BTreeSet};

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::TopologySelectorTerm;
use k8s_openapi::api::storage::v1::StorageClass;

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath, default_if_empty};
use crate::validation::labels;
use crate::validation::names;
use crate::validation::node_labels;

const POLICIES: &[&str] = &["Delete", "Retain"];
const BINDING_MODES: &[&str] = &["Immediate", "WaitForFirstConsumer"];
const MAX_PARAMETERS: usize = 512;
const MAX_PARAMETERS_SIZE: usize = 256 * 1024;

impl Strategy for StorageClass {
    const RETURN_DELETED_OBJECT: bool = true;

    fn apply_defaults(&mut self) {
        // An empty policy is kept, not defaulted. The volumes of such a class get `Retain`, the
        // default of a PersistentVolume.
        self.reclaim_policy
            .get_or_insert_with(|| "Delete".to_owned());
        default_if_empty(&mut self.volume_binding_mode, "Immediate");
    }

    /// Ignores a change of the immutable `reclaimPolicy` between `""` and `Delete`. Releases up to
    /// 0.5.0 stored `""` as `Delete`, and applying the same manifest again must still succeed.
    fn prepare_update(&mut self, old: &Self) {
        let is_default =
            |class: &Self| matches!(class.reclaim_policy.as_deref(), Some("" | "Delete"));
        if is_default(self) && is_default(old) {
            self.reclaim_policy.clone_from(&old.reclaim_policy);
        }
    }

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let mut warnings = Vec::new();
        for (term_index, term) in self.allowed_topologies.iter().flatten().enumerate() {
            for (index, rule) in term.match_label_expressions.iter().flatten().enumerate() {
                warnings.extend(node_labels::deprecation(&rule.key).map(|why| {
                    format!(
                        "allowedTopologies[{term_index}].matchLabelExpressions[{index}].key: {why}"
                    )
                }));
            }
        }
        warnings
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        provisioner(
            &mut errors,
            &self.provisioner,
            &FieldPath::Root.child("provisioner"),
        );
        parameters(&mut errors, self.parameters.as_ref());
        if self.reclaim_policy.as_deref() != Some("") {
            errors.one_of(
                &FieldPath::Root.child("reclaimPolicy"),
                self.reclaim_policy.as_deref(),
                POLICIES,
            );
        }
        errors.one_of(
            &FieldPath::Root.child("volumeBindingMode"),
            self.volume_binding_mode.as_deref(),
            BINDING_MODES,
        );
        topologies(
            &mut errors,
            self.allowed_topologies.as_deref().unwrap_or_default(),
        );
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = self.validate();
        let mut immutable_errors = ErrorList::new();
        immutable_errors.immutable(
            &FieldPath::Root.child("parameters"),
            &self.parameters,
            &old.parameters,
        );
        immutable_errors.immutable(
            &FieldPath::Root.child("provisioner"),
            &self.provisioner,
            &old.provisioner,
        );
        immutable_errors.immutable(
            &FieldPath::Root.child("reclaimPolicy"),
            &self.reclaim_policy,
            &old.reclaim_policy,
        );
        immutable_errors.immutable(
            &FieldPath::Root.child("volumeBindingMode"),
            &self.volume_binding_mode,
            &old.volume_binding_mode,
        );
        errors.extend(immutable_errors.into_errors());
        errors
    }
}

/// Validates the name of a provisioner.
pub(super) fn provisioner(errors: &mut ErrorList, name: &str, at: &FieldPath) {
    errors.required_name(at, &name.to_lowercase(), names::qualified_name);
}

/// Validates the number, the names and the total size of the parameters.
pub(super) fn parameters(errors: &mut ErrorList, parameters: Option<&BTreeMap<String, String>>) {
    let at = FieldPath::Root.child("parameters");
    let Some(parameters) = parameters else {
        return;
    };
    if parameters.len() > MAX_PARAMETERS {
        return errors.too_long(&at, MAX_PARAMETERS);
    }
    if parameters.contains_key("") {
        errors.invalid(&at, "", "field can not be empty.");
    }
    let size: usize = parameters
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    if size > MAX_PARAMETERS_SIZE {
        errors.too_long(&at, MAX_PARAMETERS_SIZE);
    }
}

/// Validates `allowedTopologies`.
fn topologies(errors: &mut ErrorList, terms: &[TopologySelectorTerm]) {
    let list = FieldPath::Root.child("allowedTopologies");
    for (index, term) in terms.iter().enumerate() {
        let at = list.index(index);
        let rules_at = at.child("matchLabelExpressions");
        let mut keys = BTreeSet::new();
        for (index, rule) in term.match_label_expressions.iter().flatten().enumerate() {
            let at = rules_at.index(index);
            let values_at = at.child("values");
            if rule.values.is_empty() {
                errors.required(&values_at, "");
            }
            for (index, value) in rule.values.iter().enumerate() {
                if rule.values[..index].contains(value) {
                    errors.duplicate(&values_at.index(index), value.as_str());
                }
            }
            labels::validate_key(errors, &rule.key, &at.child("key"));
            if !keys.insert(rule.key.as_str()) {
                errors.duplicate(&at.child("key"), rule.key.as_str());
            }
        }
        if terms[..index].contains(term) {
            errors.duplicate(&rules_at, "");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Resource, Typed};
    use serde_json::json;

    const CLASSES: Typed<StorageClass> = Typed::NEW;

    #[test]
    fn invalid_fields_of_a_class_are_reported() {
        // Each case has a class and a part of the error message. `[]` means that there is no error.
        for (given, want) in [
            (json!({"provisioner": "example.com/disk"}), "[]"),
            (json!({"provisioner": ""}), "provisioner: Required value"),
            (
                json!({"provisioner": "a b"}),
                "provisioner: Invalid value: \"a b\"",
            ),
            (
                json!({"provisioner": "p", "reclaimPolicy": "Recycle"}),
                "reclaimPolicy: Unsupported value: \"Recycle\": supported values: \"Delete\", \"Retain\"",
            ),
            (
                json!({"provisioner": "p", "volumeBindingMode": "Later"}),
                "volumeBindingMode: Unsupported value: \"Later\"",
            ),
            (
                json!({"provisioner": "p", "allowedTopologies": [{"matchLabelExpressions": [{"key": "zone", "values": ["a", "a"]}]}]}),
                "allowedTopologies[0].matchLabelExpressions[0].values[1]: Duplicate value: \"a\"",
            ),
        ] {
            let mut object = given.clone();
            object["metadata"] = json!({"name": "c"});
            let mut class = CLASSES.from_value(object).unwrap();
            CLASSES.apply_defaults(&mut *class);
            let message = CLASSES.validate(&*class).message();
            assert!(message.contains(want), "{given}: {message}");
        }
    }
}
