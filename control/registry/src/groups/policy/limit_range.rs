//! Defaults and validates LimitRanges. Follows upstream's `ValidateLimitRange` and
//! `SetDefaults_LimitRangeItem`.

use std::collections::BTreeSet;

use caravel_api::{FieldErrors, Quantity};
use caravel_pod::resources::read;
use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as QuantityString;

use crate::strategy::Strategy;
use crate::validation::error_list::{ErrorList, FieldPath};
use crate::validation::names;
use crate::validation::quantities::{self, QuantityMap};

impl Strategy for LimitRange {
    const ALLOW_CREATE_ON_UPDATE: bool = true;

    fn normalise(&mut self) {
        for item in self.spec.iter_mut().flat_map(|spec| &mut spec.limits) {
            for list in [
                &mut item.min,
                &mut item.default_request,
                &mut item.default,
                &mut item.max,
                &mut item.max_limit_request_ratio,
            ] {
                quantities::normalise(list);
            }
        }
    }

    fn quantities(&self) -> Vec<&QuantityString> {
        let items = self.spec.iter().flat_map(|spec| &spec.limits);
        items
            .flat_map(|item| {
                [
                    &item.min,
                    &item.default_request,
                    &item.default,
                    &item.max,
                    &item.max_limit_request_ratio,
                ]
            })
            .flatten()
            .flat_map(QuantityMap::values)
            .collect()
    }

    fn apply_defaults(&mut self) {
        let fill_missing = |list: &mut Option<QuantityMap>, from: &Option<QuantityMap>| {
            for (name, amount) in from.clone().into_iter().flatten() {
                list.get_or_insert_default().entry(name).or_insert(amount);
            }
        };
        for item in self
            .spec
            .iter_mut()
            .flat_map(|spec| &mut spec.limits)
            .filter(|item| item.type_ == "Container")
        {
            fill_missing(&mut item.default, &item.max);
            fill_missing(&mut item.default_request, &item.default);
            fill_missing(&mut item.default_request, &item.min);
        }
    }

    fn validate(&self) -> FieldErrors {
        let (mut errors, spec, mut types) = (
            ErrorList::new(),
            FieldPath::Root.child("spec"),
            BTreeSet::new(),
        );
        let limits = spec.child("limits");
        for (index, item) in self.spec.iter().flat_map(|spec| &spec.limits).enumerate() {
            let at = limits.index(index);
            // A type with a slash is a custom type, and only has to be a qualified name.
            if item.type_.contains('/') {
                errors.report_problems(
                    &at.child("type"),
                    &item.type_,
                    names::qualified_name(&item.type_),
                );
            } else {
                let standard = ["Container", "PersistentVolumeClaim", "Pod"];
                errors.one_of(&at.child("type"), Some(&item.type_), &standard);
            }
            if !types.insert(&item.type_) {
                errors.duplicate(&at.child("type"), item.type_.as_str());
            }
            validate_item(&mut errors, item, &at);
        }
        errors.into_errors()
    }
}

fn validate_item(errors: &mut ErrorList, item: &LimitRangeItem, at: &FieldPath) {
    // Each row has a field, its name in messages, and its amounts. The rows are in ascending order:
    // no amount may exceed the same resource's amount in a later row.
    let lists = [
        ("min", "min", &item.min),
        ("defaultRequest", "default request", &item.default_request),
        ("default", "default", &item.default),
        ("max", "max", &item.max),
    ];
    for (index, (field, label, list)) in lists.iter().enumerate() {
        let at = at.child(field);
        if item.type_ == "Pod" && field.starts_with("default") && list.is_some() {
            errors.forbidden(&at, "may not be specified when `type` is 'Pod'");
        }
        for (name, amount) in list.iter().flatten() {
            let low = quantities::parsed(amount);
            for (_, later_label, later) in &lists[index + 1..] {
                let Some(later_amount) = later.as_ref().and_then(|later| later.get(name)) else {
                    continue;
                };
                let high = quantities::parsed(later_amount);
                if low > high {
                    errors.invalid(
                        &at.key(name),
                        low.to_string(),
                        format!("{label} value {low} is greater than {later_label} value {high}"),
                    );
                }
            }
        }
    }
    if item.type_ == "PersistentVolumeClaim"
        && !item
            .min
            .iter()
            .chain(&item.max)
            .any(|list| list.contains_key("storage"))
    {
        errors.required(
            &at.child("limits"),
            "either minimum or maximum storage value is required, but neither was provided",
        );
    }
    for (name, ratio) in read(item.max_limit_request_ratio.as_ref()) {
        if ratio < Quantity::from_value(1) {
            errors.invalid(
                &at.child("maxLimitRequestRatio").key(&name),
                ratio.to_string(),
                format!("ratio {ratio} is less than 1"),
            );
        }
    }
}
