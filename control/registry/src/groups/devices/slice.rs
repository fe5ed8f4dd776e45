//! Defaults and validation of ResourceSlices, in which a driver publishes its devices.
//!
//! The nodes that can reach a device are given by exactly one of `nodeName`, `nodeSelector` and
//! `allNodes`. The slice sets that field for all its devices, unless it has
//! `perDeviceNodeSelection`, in which case each device sets its own.

use std::collections::BTreeMap;

use caravel_api::FieldErrors;
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{Counter, Device, DeviceAttribute, ResourceSlice};

use super::fields::{self, LIST_MAX};
use super::{capacity, taint};
use crate::groups::core::pod::placement::validate_node_selector;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;

const MAX_DEVICES: usize = 128;
const MAX_DEVICES_WITH_TAINTS_OR_COUNTERS: usize = 64;
const MAX_COUNTER_SETS: usize = 8;
const MAX_COUNTER_SETS_PER_DEVICE: usize = 2;
const MAX_TAINTS: usize = 16;

impl Strategy for ResourceSlice {
    const RETURN_DELETED_OBJECT: bool = true;
    const TRACKS_GENERATION: bool = true;
    const QUANTITIES_BY_SCHEMA: bool = true;
    const SELECTABLE_FIELDS: &'static [&'static str] =
        &["spec.driver", "spec.nodeName", "spec.pool.name"];

    fn apply_defaults(&mut self) {
        let devices = self.spec.devices.iter_mut().flatten();
        devices
            .flat_map(|device| device.taints.iter_mut().flatten())
            .for_each(taint::default_time_added);
    }

    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let (mut errors, spec, at) = (ErrorList::new(), &self.spec, FieldPath::Root.child("spec"));
        errors.driver_name(&at.child("driver"), &spec.driver);
        let pool = at.child("pool");
        fields::pool_name(&mut errors, &spec.pool.name, &pool.child("name"));
        errors.not_negative(&pool.child("generation"), spec.pool.generation);
        if spec.pool.resource_slice_count <= 0 {
            errors.invalid(
                &pool.child("resourceSliceCount"),
                spec.pool.resource_slice_count,
                "must be greater than zero",
            );
        }
        let per_device = only_true(
            &mut errors,
            spec.per_device_node_selection,
            &at.child("perDeviceNodeSelection"),
        );
        let node_selection_count = validate_node_fields(
            &mut errors,
            &spec.node_name,
            &spec.node_selector,
            spec.all_nodes,
            &at,
        );
        if node_selection_count + usize::from(per_device) != 1 {
            errors.required(&at, "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required");
        }
        if spec
            .node_selector
            .as_ref()
            .is_some_and(|selector| selector.node_selector_terms.len() != 1)
        {
            errors.invalid_without_value(
                &at.child("nodeSelector").child("nodeSelectorTerms"),
                "must have exactly one node selector term",
            );
        }
        if spec.shared_counters.is_some() && spec.devices.is_some() {
            errors
                .invalid_without_value(&at, "only one of `sharedCounters` or `devices` is allowed");
        }
        let has_taints_or_counters = spec
            .devices
            .iter()
            .flatten()
            .any(|device| device.taints.is_some() || device.consumes_counters.is_some());
        let max_devices = if has_taints_or_counters {
            MAX_DEVICES_WITH_TAINTS_OR_COUNTERS
        } else {
            MAX_DEVICES
        };
        let list = at.child("devices");
        errors.no_duplicates(
            &list,
            spec.devices.iter().flatten().map(|device| &device.name),
        );
        errors.validate_bounded_list(&list, &spec.devices, max_devices, |errors, entry, at| {
            validate_device(errors, entry, per_device, at)
        });
        let list = at.child("sharedCounters");
        errors.no_duplicates(
            &list,
            spec.shared_counters.iter().flatten().map(|set| &set.name),
        );
        errors.validate_bounded_list(
            &list,
            &spec.shared_counters,
            MAX_COUNTER_SETS,
            |errors, set, at| {
                errors.required_name(&at.child("name"), &set.name, names::dns_label);
                validate_counters(errors, &set.counters, at);
            },
        );
        errors.into_errors()
    }

    fn validate_update(&self, old: &Self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        errors.immutable(&at.child("driver"), &self.spec.driver, &old.spec.driver);
        errors.immutable(
            &at.child("nodeName"),
            &self.spec.node_name,
            &old.spec.node_name,
        );
        errors.immutable(
            &at.child("pool").child("name"),
            &self.spec.pool.name,
            &old.spec.pool.name,
        );
        if errors.is_empty() {
            self.validate()
        } else {
            errors.into_errors()
        }
    }

    fn field(&self, path: &str) -> Option<String> {
        match path {
            "spec.driver" => Some(self.spec.driver.clone()),
            "spec.nodeName" => Some(self.spec.node_name.clone().unwrap_or_default()),
            "spec.pool.name" => Some(self.spec.pool.name.clone()),
            _ => None,
        }
    }
}

/// Rejects an explicit `false`, and returns whether the flag is `true`.
fn only_true(errors: &mut ErrorList, flag: Option<bool>, at: &FieldPath) -> bool {
    if flag == Some(false) {
        errors.invalid(at, false, "must be either unset or set to true");
    }
    flag == Some(true)
}

/// Validates the three ways to select nodes, and returns how many are used.
fn validate_node_fields(
    errors: &mut ErrorList,
    name: &Option<String>,
    selector: &Option<NodeSelector>,
    all: Option<bool>,
    at: &FieldPath,
) -> usize {
    if let Some(name) = name {
        errors.required_name(&at.child("nodeName"), name, names::dns_subdomain);
    }
    if let Some(selector) = selector {
        validate_node_selector(errors, selector, &at.child("nodeSelector"));
    }
    let all = only_true(errors, all, &at.child("allNodes"));
    usize::from(name.is_some()) + usize::from(selector.is_some()) + usize::from(all)
}

/// Validates one device. `per_device` is the slice's `perDeviceNodeSelection`.
fn validate_device(errors: &mut ErrorList, device: &Device, per_device: bool, at: &FieldPath) {
    errors.report_problems(
        &at.child("name"),
        &device.name,
        names::dns_label(&device.name),
    );
    let count =
        device.attributes.iter().flatten().count() + device.capacity.iter().flatten().count();
    if count > LIST_MAX {
        return errors.invalid(
            at,
            count,
            format!("the total number of attributes and capacities must not exceed {LIST_MAX}"),
        );
    }
    for (name, value) in device.attributes.iter().flatten() {
        fields::attribute_name(errors, name, &at.child("attributes"));
        validate_attribute(errors, value, &at.child("attributes").key(name));
    }
    for (name, value) in device.capacity.iter().flatten() {
        fields::attribute_name(errors, name, &at.child("capacity"));
        capacity::validate(
            errors,
            value,
            device.allow_multiple_allocations == Some(true),
            &at.child("capacity").key(name),
        );
    }
    errors.validate_bounded_list(
        &at.child("taints"),
        &device.taints,
        MAX_TAINTS,
        taint::taint,
    );
    let list = at.child("consumesCounters");
    errors.no_duplicates(
        &list,
        device
            .consumes_counters
            .iter()
            .flatten()
            .map(|used| &used.counter_set),
    );
    errors.validate_bounded_list(
        &list,
        &device.consumes_counters,
        MAX_COUNTER_SETS_PER_DEVICE,
        |errors, used, at| {
            errors.required_name(&at.child("counterSet"), &used.counter_set, names::dns_label);
            validate_counters(errors, &used.counters, at);
        },
    );
    let node_selection_count = validate_node_fields(
        errors,
        &device.node_name,
        &device.node_selector,
        device.all_nodes,
        at,
    );
    let expected_count = if per_device { 1 } else { 0 };
    if node_selection_count != expected_count {
        errors.invalid_without_value(at, "exactly one of `nodeName`, `nodeSelector` or `allNodes` must be set if `perDeviceNodeSelection` is true in the ResourceSlice spec, and none otherwise");
    }
    fields::binding_conditions(
        errors,
        &device.binding_conditions,
        &device.binding_failure_conditions,
        at,
    );
}

fn validate_attribute(errors: &mut ErrorList, value: &DeviceAttribute, at: &FieldPath) {
    let set = [
        value.bool.is_some(),
        value.int.is_some(),
        value.string.is_some(),
        value.version.is_some(),
        value.bools.is_some(),
        value.ints.is_some(),
        value.strings.is_some(),
        value.versions.is_some(),
    ];
    if set.into_iter().filter(|set| *set).count() != 1 {
        errors.invalid_without_value(at, "exactly one value must be specified");
    }
    for text in value.string.iter().chain(value.strings.iter().flatten()) {
        errors.at_most_bytes(&at.child("string"), text, 64);
    }
    for version in value.version.iter().chain(value.versions.iter().flatten()) {
        errors.at_most_bytes(&at.child("version"), version, 64);
        if semver::Version::parse(version).is_err() {
            errors.invalid(
                &at.child("version"),
                version.as_str(),
                "must be a string compatible with semver.org spec 2.0.0",
            );
        }
    }
}

fn validate_counters(errors: &mut ErrorList, counters: &BTreeMap<String, Counter>, at: &FieldPath) {
    let at = at.child("counters");
    match counters.len() {
        0 => errors.required(&at, ""),
        1..=LIST_MAX => counters
            .keys()
            .for_each(|name| errors.report_problems(&at, name, names::dns_label(name))),
        count => errors.too_many(&at, count, LIST_MAX),
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has the type of write, a JSON merge patch of `base`, and a part
    // of the expected error, which is empty if the write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn slices_are_validated() {
        let base = json!({"metadata": {"name": "a"}, "spec": {"driver": "d", "nodeName": "n", "pool": {"name": "p", "resourceSliceCount": 1}}});
        assert_errors("ResourceSlice", &base, &[
            (Update, json!({"spec": {"devices": [{"name": "x", "attributes": {"e.com/v": {"version": "1.0.0"}}, "capacity": {"memory": {"value": "1Gi"}}}]}}), ""),
            (Update, json!({"spec": {"nodeName": "m"}}), "immutable"),
            (Create, json!({"spec": {"allNodes": true}}), "exactly one of"),
            (Create, json!({"spec": {"devices": [{"name": "x"}, {"name": "x"}]}}), "Duplicate"),
            (Create, json!({"spec": {"devices": [{"name": "x", "attributes": {"v": {"version": "1"}}}]}}), "semver"),
            (Create, json!({"spec": {"devices": [{"name": "x", "attributes": {"v": {}}}]}}), "exactly one value"),
            (Create, json!({"spec": {"devices": [{"name": "x", "bindingConditions": ["a"]}]}}), "bindingFailureConditions are required"),
            (Create, json!({"spec": {"devices": [{"name": "x", "allowMultipleAllocations": true, "capacity": {"m": {"value": 8, "requestPolicy": {"default": 2, "validRange": {"min": 1, "step": 0}}}}}]}}), "positive step"),
        ]);
    }
}
