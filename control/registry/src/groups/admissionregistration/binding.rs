//! Defaults and validation of ValidatingAdmissionPolicyBindings and
//! MutatingAdmissionPolicyBindings.

use caravel_api::FieldErrors;
use k8s_openapi::api::admissionregistration::v1::{
    MatchResources, MutatingAdmissionPolicyBinding, ParamRef, ValidatingAdmissionPolicyBinding,
};

use super::matching;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::{validation::labels, validation::names};

const SPEC: FieldPath<'static> = FieldPath::Member(&FieldPath::Root, "spec");

impl Strategy for ValidatingAdmissionPolicyBinding {
    const TRACKS_GENERATION: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn apply_defaults(&mut self) {
        self.spec
            .match_resources
            .iter_mut()
            .for_each(matching::apply_defaults);
    }

    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let spec = &self.spec;
        let mut errors = validate_common_fields(
            &spec.policy_name,
            spec.param_ref.as_ref(),
            spec.match_resources.as_ref(),
            matching::OPERATIONS,
        );
        let (actions, at) = (&spec.validation_actions, SPEC.child("validationActions"));
        if actions.is_empty() {
            errors.required(&at, "at least one validation action is required");
        }
        let mut seen = std::collections::BTreeSet::new();
        for (index, action) in actions.iter().enumerate() {
            errors.one_of(&at.index(index), Some(action), &["Audit", "Deny", "Warn"]);
            if !seen.insert(action.as_str()) {
                errors.duplicate(&at.index(index), action.as_str());
            }
        }
        if seen.contains("Deny") && seen.contains("Warn") {
            errors.invalid(
                &at,
                actions.as_slice(),
                "must not contain both Deny and Warn",
            );
        }
        errors.into_errors()
    }
}

impl Strategy for MutatingAdmissionPolicyBinding {
    const TRACKS_GENERATION: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        spec.match_resources
            .iter_mut()
            .for_each(matching::apply_defaults);
    }

    standard_methods!(increments_generation);

    fn validate(&self) -> FieldErrors {
        let spec = self.spec.clone().unwrap_or_default();
        let policy = spec.policy_name.as_deref().unwrap_or_default();
        validate_common_fields(
            policy,
            spec.param_ref.as_ref(),
            spec.match_resources.as_ref(),
            matching::MUTATING_OPERATIONS,
        )
        .into_errors()
    }
}

fn validate_common_fields(
    policy: &str,
    param: Option<&ParamRef>,
    resources: Option<&MatchResources>,
    operations: &[&str],
) -> ErrorList {
    let mut errors = ErrorList::new();
    match policy {
        "" => errors.required(&SPEC.child("policyName"), ""),
        _ => errors.report_problems(
            &SPEC.child("policyName"),
            policy,
            names::dns_subdomain(policy),
        ),
    }
    if let Some(resources) = resources {
        matching::validate(
            &mut errors,
            resources,
            "resourceRules",
            operations,
            &SPEC.child("matchResources"),
        );
    }
    let Some(param) = param else { return errors };
    let at = SPEC.child("paramRef");
    match (non_empty(&param.name), &param.selector) {
        (Some(name), None) => {
            errors.report_problems(&at.child("name"), name, names::path_segment(name))
        }
        (None, Some(selector)) => {
            labels::validate_selector(&mut errors, selector, &at.child("selector"))
        }
        (Some(_), Some(_)) => errors.forbidden(
            &at.child("name"),
            "name and selector are mutually exclusive",
        ),
        (None, None) => errors.required(&at, "one of name or selector must be specified"),
    }
    let action = param.parameter_not_found_action.as_deref();
    errors.one_of(
        &at.child("parameterNotFoundAction"),
        action,
        &["Deny", "Allow"],
    );
    errors
}
