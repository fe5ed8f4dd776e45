//! Validates the fields that validating and mutating admission policies have in common.

use caravel_api::kinds::split_api_version;
use k8s_openapi::api::admissionregistration::v1::{
    MatchCondition, MatchResources, ParamKind, Variable,
};

use super::expression::Environment;
use super::matching;
use crate::validation::error_list::{ErrorList, FieldPath, non_empty};
use crate::validation::names;

pub(super) struct CommonFields<'a> {
    pub failure_policy: Option<&'a str>,
    pub param_kind: Option<&'a ParamKind>,
    pub constraints: Option<&'a MatchResources>,
    pub conditions: Option<&'a [MatchCondition]>,
    pub variables: &'a [Variable],
}

impl CommonFields<'_> {
    /// Validates the shared fields, and returns the CEL environment for the policy's other
    /// expressions. `operations` lists the operations that this kind of policy may match.
    pub(super) fn validate(
        &self,
        errors: &mut ErrorList,
        operations: &[&str],
        spec_at: &FieldPath,
    ) -> Environment {
        errors.one_of(
            &spec_at.child("failurePolicy"),
            self.failure_policy,
            &["Fail", "Ignore"],
        );
        if let Some(kind) = self.param_kind {
            validate_param_kind(errors, kind, &spec_at.child("paramKind"));
        }
        let at = spec_at.child("matchConstraints");
        match self.constraints {
            None => errors.required(&at, ""),
            Some(constraints) => {
                matching::validate(errors, constraints, "resourceRules", operations, &at);
                if constraints
                    .resource_rules
                    .as_ref()
                    .is_none_or(Vec::is_empty)
                {
                    errors.required(&at.child("resourceRules"), "");
                }
            }
        }
        matching::conditions(errors, self.conditions, self.param_kind.is_some(), spec_at);
        let mut environment = Environment::new(self.param_kind.is_some());
        let variables_at = spec_at.child("variables");
        for (index, variable) in self.variables.iter().enumerate() {
            let (at, name) = (variables_at.index(index), variable.name.as_str());
            if name.trim().is_empty() {
                errors.required(&at.child("name"), "name is not specified");
            } else if !is_identifier(name) {
                errors.invalid(&at.child("name"), name, "must be a valid CEL identifier");
            }
            // `declare` compiles the expression, and makes the variable available to later ones.
            if variable.expression.trim().is_empty() {
                errors.required(&at.child("expression"), "expression is not specified");
            } else if let Err(why) = environment.declare(variable) {
                errors.invalid(
                    &at.child("expression"),
                    variable.expression.as_str(),
                    why.to_string(),
                );
            }
        }
        environment
    }
}

fn is_identifier(name: &str) -> bool {
    !name.starts_with(|first: char| first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !matches!(name, "true" | "false" | "null" | "in")
}

fn validate_param_kind(errors: &mut ErrorList, kind: &ParamKind, at: &FieldPath) {
    let version_at = at.child("apiVersion");
    match non_empty(&kind.api_version).map(split_api_version) {
        None => errors.required(&version_at, ""),
        Some((group, version)) => {
            if !group.is_empty() {
                errors.report_problems(&version_at, group, names::dns_subdomain(group));
            }
            errors.report_problems(&version_at, version, names::dns_1035_label(version));
        }
    }
    let Some(name) = non_empty(&kind.kind) else {
        errors.required(&at.child("kind"), "");
        return;
    };
    for fault in names::dns_1035_label(&name.to_lowercase()) {
        errors.invalid(
            &at.child("kind"),
            name,
            format!("may have mixed case, but should otherwise match: {fault}"),
        );
    }
}
