//! Validates CSIStorageCapacities. Follows `pkg/apis/storage/validation`.

use caravel_api::FieldErrors;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::node_labels;
use crate::{validation::labels, validation::names, validation::quantities};

impl Strategy for CSIStorageCapacity {
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;
    /// The decoder walks the schema to find this kind's quantities and check their syntax.
    const QUANTITIES_BY_SCHEMA: bool = true;

    fn warnings(&self, _: Option<&Self>) -> Vec<String> {
        let Some(selector) = &self.node_topology else {
            return Vec::new();
        };
        let keys = selector
            .match_expressions
            .iter()
            .flatten()
            .map(|rule| &rule.key);
        let mut warnings = node_labels::expression_warnings("nodeTopology", keys);
        for (key, _) in selector.match_labels.iter().flatten() {
            let why = node_labels::deprecation(key);
            warnings.extend(why.map(|why| format!("nodeTopology.matchLabels.{key}: {why}")));
        }
        warnings
    }

    fn validate(&self) -> FieldErrors {
        let mut errors = ErrorList::new();
        if let Some(selector) = &self.node_topology {
            labels::validate_selector(
                &mut errors,
                selector,
                &FieldPath::Root.child("nodeTopology"),
            );
        }
        let class = &self.storage_class_name;
        errors.report_problems(
            &FieldPath::Root.child("storageClassName"),
            class,
            names::dns_subdomain(class),
        );
        if let Some(capacity) = &self.capacity {
            quantities::validate_amount(
                &mut errors,
                "storage",
                capacity,
                &FieldPath::Root.child("capacity"),
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        errors.immutable(
            &FieldPath::Root.child("nodeTopology"),
            &self.node_topology,
            &old.node_topology,
        );
        errors.immutable(
            &FieldPath::Root.child("storageClassName"),
            &self.storage_class_name,
            &old.storage_class_name,
        );
        if errors.is_empty() {
            self.validate()
        } else {
            errors.into_errors()
        }
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the kind of write, a JSON merge patch of `base`, and a part
    // of the expected error, which is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn only_the_capacity_is_mutable() {
        let base = json!({"metadata": {"name": "a", "namespace": "n"}, "storageClassName": "s", "capacity": "1Gi"});
        assert_errors("CSIStorageCapacity", &base, &[
            (Update, json!({"capacity": "2Gi"}), ""),
            (Create, json!({"capacity": "-1"}), "capacity: Invalid"),
            (Update, json!({"storageClassName": "t"}), "immutable"),
            (Update, json!({"nodeTopology": {}}), "immutable"),
        ]);
    }
}
