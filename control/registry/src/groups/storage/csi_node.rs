//! Validation of CSINodes. Follows `pkg/apis/storage/validation`.

use std::collections::BTreeMap;

use caravel_api::FieldErrors;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver};

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

impl Strategy for CSINode {
    const RETURN_DELETED_OBJECT: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    /// Drops the status, which is an alpha feature.
    fn normalise(&mut self) {
        self.status = None;
    }

    fn validate(&self) -> FieldErrors {
        let (mut errors, spec) = (ErrorList::new(), FieldPath::Root.child("spec"));
        let list = spec.child("drivers");
        errors.no_duplicates(&list, self.spec.drivers.iter().map(|driver| &driver.name));
        for (index, driver) in self.spec.drivers.iter().enumerate() {
            let at = list.index(index);
            errors.driver_name(&at.child("name"), &driver.name);
            // The node ID is required, but has no syntax rules.
            errors.required_name(&at.child("nodeID"), &driver.node_id, |_| Vec::new());
            errors.at_most_bytes(&at.child("nodeID"), &driver.node_id, 256);
            let count = driver
                .allocatable
                .as_ref()
                .and_then(|allocatable| allocatable.count);
            errors.not_negative(
                &at.child("allocatable").child("count"),
                count.unwrap_or(0).into(),
            );
            let keys = at.child("topologyKeys");
            errors.no_duplicates(&keys, driver.topology_keys.iter().flatten());
            // Validate each key. The list has no length limit.
            errors.validate_bounded_list(
                &keys,
                &driver.topology_keys,
                usize::MAX,
                |errors, key, at| {
                    errors.required_name(at, key, names::qualified_name);
                },
            );
        }
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let immutable_part = |driver: &CSINodeDriver| CSINodeDriver {
            allocatable: None,
            ..driver.clone()
        };
        let old_drivers: BTreeMap<_, _> = old
            .spec
            .drivers
            .iter()
            .map(|driver| (&driver.name, immutable_part(driver)))
            .collect();
        let mut errors = ErrorList::new();
        for driver in &self.spec.drivers {
            if let Some(before) = old_drivers.get(&driver.name) {
                errors.immutable(
                    &FieldPath::Root.child("spec").child("drivers"),
                    &immutable_part(driver),
                    before,
                );
            }
        }
        if errors.is_empty() {
            self.validate()
        } else {
            errors.into_errors()
        }
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has three parts: the kind of write, a JSON merge patch that is
    // applied to `base`, and a part of the expected error. The error is empty if the write is
    // valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn only_the_allocatable_volume_count_of_a_driver_is_mutable() {
        let base = json!({"metadata": {"name": "n"}, "spec": {"drivers": [{"name": "d", "nodeID": "1"}]}});
        assert_errors("CSINode", &base, &[
            (Update, json!({"spec": {"drivers": [{"name": "d", "nodeID": "1", "allocatable": {"count": 3}}]}}), ""),
            (Update, json!({"spec": {"drivers": [{"name": "d", "nodeID": "2"}]}}), "immutable"),
            (Create, json!({"spec": {"drivers": [{"name": "d"}]}}), "nodeID: Required"),
        ]);
    }
}
