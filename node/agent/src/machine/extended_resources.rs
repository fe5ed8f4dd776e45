//! Derives a node's allocatable extended resources from the capacity that an administrator has added to its status. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;

/// Returns the entries of `status.allocatable` that must change, where `None` removes one. Resources of device plugins are skipped.
pub(crate) fn changes(
    node: &Node,
    has_plugin: impl Fn(&str) -> bool,
) -> BTreeMap<String, Option<String>> {
    let status = node.status.as_ref();
    let capacity = status.and_then(|status| status.capacity.as_ref());
    let allocatable = status.and_then(|status| status.allocatable.as_ref());
    let names = capacity
        .into_iter()
        .chain(allocatable)
        .flat_map(BTreeMap::keys);
    let change = |name: &String| {
        let [wanted, current] = [capacity, allocatable].map(|list| list?.get(name));
        (wanted != current).then(|| (name.clone(), wanted.map(|amount| amount.0.clone())))
    };
    names
        .filter(|name| name.contains('/') && !has_plugin(name))
        .filter_map(change)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn allocatable_follows_capacity() {
        let node = json!({"status": {
            "capacity": {"cpu": "2", "a.io/new": "4", "a.io/more": "3", "a.io/same": "1", "a.io/gpu": "2"},
            "allocatable": {"cpu": "1", "a.io/more": "2", "a.io/same": "1", "a.io/gone": "1", "a.io/gpu": "0"},
        }});
        let found = changes(&from_value(node).unwrap(), |name| name == "a.io/gpu");
        assert_eq!(
            json!(found),
            json!({"a.io/new": "4", "a.io/more": "3", "a.io/gone": null})
        );
    }
}
