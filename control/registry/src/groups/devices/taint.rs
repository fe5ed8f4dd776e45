//! Defaults and validates DeviceTaintRules, and the taints and tolerations of devices.

use caravel_api::{FieldErrors, time};
use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule, DeviceToleration};

use super::fields;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::{validation::conditions, validation::labels, validation::names};

const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

impl Strategy for DeviceTaintRule {
    const RETURN_DELETED_OBJECT: bool = true;
    const TRACKS_GENERATION: bool = true;

    fn apply_defaults(&mut self) {
        default_time_added(&mut self.spec.taint);
    }

    standard_methods!(prepare_create, increments_generation);

    fn prepare_update(&mut self, old: &Self) {
        self.status.clone_from(&old.status);
        // `tolerationSeconds` counts from `timeAdded`, so a new effect resets that time.
        let (new, old) = (&mut self.spec.taint, &old.spec.taint);
        if new.effect != old.effect && new.time_added == old.time_added {
            new.time_added = Some(time::time(time::now()));
        }
    }

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        crate::meta::reset_for_status_update(&mut self.metadata, &old.metadata);
    }

    fn validate(&self) -> FieldErrors {
        let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
        taint(&mut errors, &self.spec.taint, &at.child("taint"));
        let (selector, at) = (
            self.spec.device_selector.clone().unwrap_or_default(),
            at.child("deviceSelector"),
        );
        if let Some(driver) = &selector.driver {
            errors.driver_name(&at.child("driver"), driver);
        }
        if let Some(pool) = &selector.pool {
            fields::pool_name(&mut errors, pool, &at.child("pool"));
        }
        if let Some(device) = &selector.device {
            errors.report_problems(&at.child("device"), device, names::dns_label(device));
        }
        errors.into_errors()
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let (mut errors, status) = (ErrorList::new(), self.status.clone().unwrap_or_default());
        let max_conditions = 8;
        conditions::validate(
            &mut errors,
            &status.conditions,
            max_conditions,
            &FieldPath::Root.child("status").child("conditions"),
        );
        errors.into_errors()
    }
}

pub fn default_time_added(taint: &mut DeviceTaint) {
    taint
        .time_added
        .get_or_insert_with(|| time::time(time::now()));
}

pub fn taint(errors: &mut ErrorList, taint: &DeviceTaint, at: &FieldPath) {
    labels::validate_key(errors, &taint.key, &at.child("key"));
    let value = taint.value.as_deref().unwrap_or_default();
    errors.report_problems(&at.child("value"), value, names::label_value(value));
    errors.one_of(&at.child("effect"), Some(&taint.effect), EFFECTS);
}

pub fn toleration(errors: &mut ErrorList, toleration: &DeviceToleration, at: &FieldPath) {
    if let Some(key) = non_empty(&toleration.key) {
        labels::validate_key(errors, key, &at.child("key"));
    }
    errors.one_of(
        &at.child("operator"),
        toleration.operator.as_deref(),
        &["Equal", "Exists"],
    );
    match (non_empty(&toleration.value), toleration.operator.as_deref()) {
        (Some(value), Some("Exists")) => errors.invalid(
            &at.child("value"),
            value,
            "must be empty for operator `Exists`",
        ),
        (Some(value), _) => {
            errors.report_problems(&at.child("value"), value, names::label_value(value))
        }
        (None, _) => {}
    }
    if let Some(effect) = non_empty(&toleration.effect) {
        errors.one_of(&at.child("effect"), Some(effect), EFFECTS);
    }
}

#[cfg(test)]
mod tests {
    // Each case of `assert_errors` has three parts: the type of write, a JSON merge patch that is
    // applied to `base`, and a substring of the expected error. That substring is empty if the
    // write is valid.

    use crate::testing::{Write::*, assert_errors};
    use serde_json::json;

    #[test]
    #[rustfmt::skip]
    fn rules_are_validated() {
        let base = json!({"metadata": {"name": "a"}, "spec": {"taint": {"key": "e.com/hot", "effect": "None"}}});
        assert_errors("DeviceTaintRule", &base, &[
            (Create, json!({}), ""),
            (Create, json!({"spec": {"taint": {"effect": "PreferNoSchedule"}}}), "Unsupported"),
            (Create, json!({"spec": {"deviceSelector": {"pool": "a//b"}}}), "deviceSelector.pool"),
        ]);
    }
}
