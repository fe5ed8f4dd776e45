//! Defaults and validation of ValidatingAdmissionPolicies.

use std::collections::BTreeSet;

use caravel_api::{FieldErrors, ObjectMetaExt};
use k8s_openapi::api::admissionregistration::v1::{
    AuditAnnotation, ValidatingAdmissionPolicy, ValidatingAdmissionPolicySpec, Validation,
};

use super::expression::{Environment, Purpose};
use super::matching;
use super::policy::CommonFields;
use crate::groups::extension::blocking::blocking;
use crate::strategy::{Strategy, standard_methods};
use crate::validation::error_list::{
    ErrorList, FieldPath, default_if_empty, non_empty, omit_empty,
};
use crate::validation::names;

const MAX_ANNOTATIONS: usize = 20;
const MAX_ANNOTATION_BYTES: usize = 5 * 1024;

impl Strategy for ValidatingAdmissionPolicy {
    const TRACKS_GENERATION: bool = true;
    const ALLOW_UNCONDITIONAL_UPDATE: bool = false;

    fn normalise(&mut self) {
        let validations = self.spec.iter_mut().flat_map(|spec| &mut spec.validations);
        for validation in validations.flatten() {
            omit_empty(&mut validation.message);
            omit_empty(&mut validation.message_expression);
        }
    }

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        default_if_empty(&mut spec.failure_policy, "Fail");
        spec.match_constraints
            .iter_mut()
            .for_each(matching::apply_defaults);
    }

    standard_methods!(prepare_create, prepare_update, increments_generation);

    fn prepare_status(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
        crate::meta::reset_for_status_update(&mut self.metadata, &old.metadata);
    }

    fn validate(&self) -> FieldErrors {
        let name = self.metadata.name();
        // Compiling CEL is slow and needs a large stack.
        blocking(|| validate(name, &self.spec.clone().unwrap_or_default()))
    }

    fn validate_status(&self, _: &Self) -> FieldErrors {
        let mut errors = ErrorList::new();
        let checking = self.status.iter().flat_map(|status| &status.type_checking);
        let list = FieldPath::Root.child("status.typeChecking.expressionWarnings");
        for (index, warning) in checking
            .flat_map(|checking| &checking.expression_warnings)
            .flatten()
            .enumerate()
        {
            for (field, value) in [
                ("fieldRef", &warning.field_ref),
                ("warning", &warning.warning),
            ] {
                if value.trim().is_empty() {
                    errors.required(&list.index(index).child(field), "");
                }
            }
        }
        errors.into_errors()
    }
}

fn validate(name: &str, spec: &ValidatingAdmissionPolicySpec) -> FieldErrors {
    let (mut errors, at) = (ErrorList::new(), FieldPath::Root.child("spec"));
    // Validate the fields that mutating policies have too. The result is the CEL environment for
    // this policy's expressions.
    let common = CommonFields {
        failure_policy: spec.failure_policy.as_deref(),
        param_kind: spec.param_kind.as_ref(),
        constraints: spec.match_constraints.as_ref(),
        conditions: spec.match_conditions.as_deref(),
        variables: spec.variables.as_deref().unwrap_or_default(),
    };
    let mut environment = common.validate(&mut errors, matching::OPERATIONS, &at);
    let validations = spec.validations.as_deref().unwrap_or_default();
    let annotations = spec.audit_annotations.as_deref().unwrap_or_default();
    if validations.is_empty() && annotations.is_empty() {
        for field in ["validations", "auditAnnotations"] {
            errors.required(
                &at.child(field),
                "validations or auditAnnotations must contain at least one item",
            );
        }
    }
    for (index, item) in validations.iter().enumerate() {
        validate_validation(
            &mut errors,
            &mut environment,
            item,
            &at.child("validations").index(index),
        );
    }
    validate_audit_annotations(
        &mut errors,
        &mut environment,
        name,
        annotations,
        &at.child("auditAnnotations"),
    );
    errors.into_errors()
}

/// Validates one item of `spec.validations`.
fn validate_validation(
    errors: &mut ErrorList,
    environment: &mut Environment,
    validation: &Validation,
    at: &FieldPath,
) {
    environment.validate(
        errors,
        &validation.expression,
        Purpose::Condition,
        &at.child("expression"),
    );
    if let Some(source) = non_empty(&validation.message_expression) {
        environment.validate(
            errors,
            source,
            Purpose::Message,
            &at.child("messageExpression"),
        );
    }
    if let Some(message) = non_empty(&validation.message) {
        if message.trim().is_empty() {
            errors.invalid(
                &at.child("message"),
                message,
                "must be non-empty if specified",
            );
        } else if message.trim().contains(['\n', '\r']) {
            errors.invalid(
                &at.child("message"),
                message,
                "must not contain line breaks",
            );
        }
    }
    if let Some(reason) = &validation.reason {
        errors.one_of(
            &at.child("reason"),
            Some(reason),
            &["Forbidden", "Invalid", "RequestEntityTooLarge"],
        );
    }
}

fn validate_audit_annotations(
    errors: &mut ErrorList,
    environment: &mut Environment,
    policy: &str,
    annotations: &[AuditAnnotation],
    at: &FieldPath,
) {
    if annotations.len() > MAX_ANNOTATIONS {
        return errors.too_many(at, annotations.len(), MAX_ANNOTATIONS);
    }
    let mut seen = BTreeSet::new();
    for (index, annotation) in annotations.iter().enumerate() {
        let at = at.index(index);
        let key = format!("{policy}/{}", annotation.key);
        errors.report_problems(&at.child("key"), &key, names::qualified_name(&key));
        if !seen.insert(key) {
            errors.duplicate(&at.child("key"), annotation.key.as_str());
        }
        let at = at.child("valueExpression");
        let source = annotation.value_expression.trim();
        if source.len() > MAX_ANNOTATION_BYTES {
            errors.too_long(&at, MAX_ANNOTATION_BYTES);
        } else {
            environment.validate(errors, source, Purpose::AuditAnnotation, &at);
        }
    }
}
