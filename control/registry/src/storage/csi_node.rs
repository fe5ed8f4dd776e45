//! CSINodes. Follows `pkg/apis/storage/validation`.

use std::collections::BTreeMap;

use caravel_api::FieldErrors;
use k8s_openapi::api::storage::v1::{CSINode, CSINodeDriver};

use crate::found::{At, Found};
use crate::names;
use crate::strategy::Strategy;

impl Strategy for CSINode {
    const UNCONDITIONAL: bool = false;

    /// The status is an alpha feature.
    fn normalise(&mut self) {
        self.status = None;
    }

    fn validate(&self) -> FieldErrors {
        let (mut found, spec) = (Found::new(), At::Root.child("spec"));
        let list = spec.child("drivers");
        found.no_duplicates(&list, self.spec.drivers.iter().map(|driver| &driver.name));
        for (index, driver) in self.spec.drivers.iter().enumerate() {
            let at = list.index(index);
            found.driver_name(&at.child("name"), &driver.name);
            found.required_name(&at.child("nodeID"), &driver.node_id, |_| Vec::new());
            found.at_most_bytes(&at.child("nodeID"), &driver.node_id, 256);
            let count = driver.allocatable.as_ref().and_then(|it| it.count);
            found.not_negative(
                &at.child("allocatable").child("count"),
                count.unwrap_or(0).into(),
            );
            let keys = at.child("topologyKeys");
            found.no_duplicates(&keys, driver.topology_keys.iter().flatten());
            found.bounded(
                &keys,
                &driver.topology_keys,
                usize::MAX,
                |found, key, at| {
                    found.required_name(at, key, names::qualified_name);
                },
            );
        }
        found.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let fixed = |driver: &CSINodeDriver| CSINodeDriver {
            allocatable: None,
            ..driver.clone()
        };
        let before: BTreeMap<_, _> = old
            .spec
            .drivers
            .iter()
            .map(|driver| (&driver.name, fixed(driver)))
            .collect();
        let mut found = Found::new();
        for driver in &self.spec.drivers {
            if let Some(before) = before.get(&driver.name) {
                found.immutable(
                    &At::Root.child("spec").child("drivers"),
                    &fixed(driver),
                    before,
                );
            }
        }
        if found.is_empty() {
            self.validate()
        } else {
            found.into_errors()
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn only_a_drivers_volume_count_changes() {
        let base = json!({"metadata": {"name": "n"}, "spec": {"drivers": [{"name": "d", "nodeID": "1"}]}});
        assert_errors("CSINode", &base, &[
            (Update, json!({"spec": {"drivers": [{"name": "d", "nodeID": "1", "allocatable": {"count": 3}}]}}), ""),
            (Update, json!({"spec": {"drivers": [{"name": "d", "nodeID": "2"}]}}), "immutable"),
            (Create, json!({"spec": {"drivers": [{"name": "d"}]}}), "nodeID: Required"),
        ]);
    }
}
