//! Validates the request policy of a device's capacity, which says what amounts a claim may
//! consume.
//!
//! A policy either lists the amounts (`validValues`) or gives a range (`validRange`), and its
//! `default` must be one of those amounts. For example, a range with `min: 2`, `step: 3` and
//! `max: 8` allows 2, 5 and 8, and needs a capacity of at least 8.

use k8s_openapi::api::resource::v1::DeviceCapacity;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::quantities::parsed;

/// Validates the request policy, if there is one. `at` is the field path of `capacity`.
pub fn validate(
    errors: &mut ErrorList,
    capacity: &DeviceCapacity,
    allows_multiple_allocations: bool,
    at: &FieldPath,
) {
    let (Some(policy), at) = (&capacity.request_policy, at.child("requestPolicy")) else {
        return;
    };
    if !allows_multiple_allocations {
        return errors.forbidden(&at, "allowMultipleAllocations must be true");
    }
    // Amounts are compared as integers, in billionths of a unit.
    let nanos = |amount: &Quantity| parsed(amount).nanos();
    let (total, default) = (nanos(&capacity.value), policy.default.as_ref().map(nanos));
    match (&policy.valid_values, &policy.valid_range, default) {
        (None, None, _) => {}
        (Some(_), Some(_), _) => errors.forbidden(&at, r#"exactly one policy can be specified, cannot specify "validValues" and "validRange" at the same time"#),
        (_, _, None) => errors.required(&at.child("default"), "required when validValues or validRange is defined"),
        (Some(values), None, Some(default)) => {
            let values: Vec<_> = values.iter().map(nanos).collect();
            // Each rule has a condition that must hold, and the message if it does not.
            let rules = [
                (values.len() <= 10, "must have at most 10 items"),
                (values.is_sorted_by(|a, b| a < b), "values must be sorted in ascending order"),
                (values.iter().all(|value| *value <= total), "an option is larger than the capacity value"),
                (values.contains(&default), "default value is not valid according to the requestPolicy"),
            ];
            require(errors, &rules, &at.child("validValues"));
        }
        (None, Some(range), Some(default)) => {
            let min = nanos(&range.min);
            let max = range.max.as_ref().map(nanos);
            let step = range.step.as_ref().map(nanos);
            // Steps are counted from `min`. Without a step, every amount passes.
            let is_multiple_of_step = |value: i128| step.is_none_or(|step| step > 0 && value.saturating_sub(min) % step == 0);
            let rules = [
                (max.unwrap_or(total) <= total, "max is larger than the capacity value"),
                (min.saturating_add(step.unwrap_or(0)) <= total, "min plus one step is larger than the capacity value"),
                (min <= default && max.is_none_or(|max| default <= max), "default is not between min and max"),
                (is_multiple_of_step(default) && max.is_none_or(is_multiple_of_step), "default and max must be min plus a multiple of a positive step"),
            ];
            require(errors, &rules, &at.child("validRange"));
        }
    }
}

/// Reports the message of each rule whose condition is false.
fn require(errors: &mut ErrorList, rules: &[(bool, &str)], at: &FieldPath) {
    for (_, why) in rules.iter().filter(|(holds, _)| !holds) {
        errors.invalid_without_value(at, *why);
    }
}
