//! Finds the *tolerated* errors in webhook configurations and admission policies. These are errors
//! for which Kubernetes rejects an object, but Caravel only warns. Follows
//! `pkg/apis/admissionregistration/validation`.
//!
//! Each `pub(super)` function takes the new object and, on an update, the old object.

use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding, MutatingWebhook,
    MutatingWebhookConfiguration, ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
    ValidatingWebhookConfiguration,
};

use super::{SPEC, STATUS, for_each_item, forbid_empty};
use crate::groups::admissionregistration::webhook;
use crate::validation::conditions;
use crate::validation::error_list::{ErrorList, FieldPath};

pub(super) fn mutating_webhooks(
    errors: &mut ErrorList,
    new: &MutatingWebhookConfiguration,
    _: Option<&MutatingWebhookConfiguration>,
) {
    webhooks(errors, new.webhooks.as_ref());
}

pub(super) fn validating_webhooks(
    errors: &mut ErrorList,
    new: &ValidatingWebhookConfiguration,
    _: Option<&ValidatingWebhookConfiguration>,
) {
    // Convert the webhooks to `MutatingWebhook`, which has all their fields, to share the checks.
    webhooks(errors, Some(&webhook::validating(new)));
}

fn webhooks(errors: &mut ErrorList, hooks: Option<&Vec<MutatingWebhook>>) {
    for_each_item(&FieldPath::Root.child("webhooks"), hooks, |hook, at| {
        for (name, policy) in [
            ("failurePolicy", &hook.failure_policy),
            ("matchPolicy", &hook.match_policy),
            ("reinvocationPolicy", &hook.reinvocation_policy),
        ] {
            forbid_empty(errors, &at.child(name), policy);
        }
        for_each_item(&at.child("rules"), &hook.rules, |rule, at| {
            forbid_empty(errors, &at.child("scope"), &rule.scope);
        });
    });
}

pub(super) fn mutating_policy(
    errors: &mut ErrorList,
    new: &MutatingAdmissionPolicy,
    _: Option<&MutatingAdmissionPolicy>,
) {
    if let Some(spec) = &new.spec {
        forbid_empty(errors, &SPEC.child("failurePolicy"), &spec.failure_policy);
        match_resources(errors, "matchConstraints", &spec.match_constraints);
    }
}

pub(super) fn validating_policy(
    errors: &mut ErrorList,
    new: &ValidatingAdmissionPolicy,
    _: Option<&ValidatingAdmissionPolicy>,
) {
    if let Some(spec) = &new.spec {
        forbid_empty(errors, &SPEC.child("failurePolicy"), &spec.failure_policy);
        match_resources(errors, "matchConstraints", &spec.match_constraints);
    }
}

pub(super) fn mutating_binding(
    errors: &mut ErrorList,
    new: &MutatingAdmissionPolicyBinding,
    _: Option<&MutatingAdmissionPolicyBinding>,
) {
    if let Some(spec) = &new.spec {
        match_resources(errors, "matchResources", &spec.match_resources);
    }
}

pub(super) fn validating_binding(
    errors: &mut ErrorList,
    new: &ValidatingAdmissionPolicyBinding,
    _: Option<&ValidatingAdmissionPolicyBinding>,
) {
    match_resources(errors, "matchResources", &new.spec.match_resources);
}

fn match_resources(errors: &mut ErrorList, field: &str, resources: &Option<MatchResources>) {
    let Some(resources) = resources else { return };
    let at = SPEC.child(field);
    forbid_empty(errors, &at.child("matchPolicy"), &resources.match_policy);
    for (name, rules) in [
        ("resourceRules", &resources.resource_rules),
        ("excludeResourceRules", &resources.exclude_resource_rules),
    ] {
        for_each_item(&at.child(name), rules, |rule, at| {
            forbid_empty(errors, &at.child("scope"), &rule.scope);
        });
    }
}

pub(super) fn policy_status(
    errors: &mut ErrorList,
    new: &ValidatingAdmissionPolicy,
    _: Option<&ValidatingAdmissionPolicy>,
) {
    let Some(status) = &new.status else { return };
    let at = STATUS.child("conditions");
    let max_conditions = usize::MAX;
    conditions::validate(errors, &status.conditions, max_conditions, &at);
    if let Some(checking) = &status.type_checking {
        let at = STATUS.child("typeChecking.expressionWarnings");
        for_each_item(&at, &checking.expression_warnings, |found, at| {
            for (name, text) in [("fieldRef", &found.field_ref), ("warning", &found.warning)] {
                if text.trim().is_empty() {
                    errors.required(&at.child(name), "");
                }
            }
        });
    }
}
