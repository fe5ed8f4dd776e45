//! Evaluates ValidatingAdmissionPolicies and carries out their bindings' actions: Deny, Warn and
//! Audit.

use super::{objects_if_matched, params};
use crate::admission::dynamic::cel::{self, Scope};
use crate::admission::dynamic::configuration::{Binding, Expression, Policy};
use crate::admission::dynamic::request::{NewAndOld, Request};
use caravel_api::ApiError;
use caravel_cel::{Budget, Value};
use k8s_openapi::api::admissionregistration::v1::Validation;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::StatusCause;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The maximum length, in bytes, of a `messageExpression`'s result. A longer one is ignored.
const MAX_MESSAGE: usize = 5 * 1024;
/// The maximum number of failures that one audit event records.
const MAX_AUDITED: usize = 50;
/// An audit annotation's value is truncated to this length.
const MAX_ANNOTATION_CHARS: usize = 10 * 1024;

/// A validation that is false or cannot be evaluated.
struct Violation {
    /// The position of the expression in the policy's list, or 0 for an error outside that list.
    index: usize,
    message: String,
    reason: Option<String>,
    /// Whether the expression could not be evaluated.
    errored: bool,
}

impl Violation {
    fn error(index: usize, message: String) -> Self {
        Self {
            index,
            message,
            reason: None,
            errored: true,
        }
    }
}

#[derive(Default)]
struct Evaluation {
    violations: Vec<Violation>,
    annotations: Vec<(String, String)>,
}

/// Runs all policies on `objects`, the request's new and old object. For each policy and binding
/// that match the request, it takes these steps:
///
/// 1. `params` loads the binding's parameter objects.
/// 2. `evaluate` runs the policy once for each of them.
/// 3. Each violation triggers the binding's actions.
///
/// A denial does not stop the evaluation, so the later policies still warn and audit. The first
/// denial is returned at the end.
pub(in crate::admission::dynamic) async fn validate(
    request: &Request<'_>,
    policies: &[(Arc<Policy>, Arc<Binding>)],
    objects: &Arc<NewAndOld>,
) -> Result<(), ApiError> {
    let (mut denial, mut audited) = (None, Vec::new());
    // Several bindings or parameters can give one audit annotation different values. These are
    // joined.
    let mut annotations = BTreeMap::<String, BTreeSet<String>>::new();
    for (policy, binding) in policies {
        let Some(objects) = objects_if_matched(request, policy, binding, objects).await? else {
            continue;
        };
        let source = format!(
            "ValidatingAdmissionPolicy '{}' with binding '{}'",
            policy.name, binding.name
        );
        // If the parameters cannot be loaded, the `failurePolicy` decides, whatever the actions
        // are.
        let parameters = match params(request, policy, binding).await {
            Ok(parameters) => parameters,
            Err(why) => {
                if !policy.ignores_failures && denial.is_none() {
                    denial = Some(deny(request, &objects, &source, &Violation::error(0, why)));
                }
                continue;
            }
        };
        for param in &parameters {
            let evaluation = cel::run(|| {
                evaluate(
                    &Scope::new(request, &objects, param, Some(&policy.variables)),
                    policy,
                )
            })
            .await;
            for (key, value) in evaluation.annotations {
                annotations
                    .entry(format!("{}/{key}", policy.name))
                    .or_default()
                    .insert(value);
            }
            // An error that the `failurePolicy` ignores is only counted, with the action `Allow`.
            let allow = ["Allow".to_owned()];
            for violation in evaluation.violations {
                let Violation {
                    index,
                    message,
                    errored,
                    ..
                } = &violation;
                let actions = if *errored && policy.ignores_failures {
                    &allow[..]
                } else {
                    &binding.actions[..]
                };
                for action in actions {
                    request.caller.dynamic.metrics.policy(
                        &policy.name,
                        &binding.name,
                        *errored,
                        action,
                    );
                    match action.as_str() {
                        "Deny" if denial.is_none() => {
                            denial = Some(deny(request, &objects, &source, &violation))
                        }
                        "Warn" => {
                            request.warn(&format!("Validation failed for {source}: {message}"))
                        }
                        "Audit" if audited.len() < MAX_AUDITED => audited.push(json!({
                            "message": message, "policy": policy.name, "binding": binding.name,
                            "expressionIndex": index, "validationActions": binding.actions,
                        })),
                        _ => {}
                    }
                }
            }
        }
    }
    for (key, values) in annotations {
        request.annotate(key, &Vec::from_iter(values).join(", "));
    }
    if !audited.is_empty() {
        request.annotate(
            "validation.policy.admission.k8s.io/validation_failure".to_owned(),
            &json!(audited).to_string(),
        );
    }
    denial.map_or(Ok(()), Err)
}

fn deny(
    request: &Request<'_>,
    objects: &NewAndOld,
    source: &str,
    violation: &Violation,
) -> ApiError {
    let message = format!("{source} denied request: {}", violation.message);
    let mut error = request.forbidden(objects, &message);
    (error.code, error.reason) = match violation.reason.as_deref() {
        Some("Forbidden") => (403, "Forbidden"),
        Some("RequestEntityTooLarge") => (413, "RequestEntityTooLarge"),
        _ => (422, "Invalid"),
    };
    let cause = StatusCause {
        message: Some(message),
        ..StatusCause::default()
    };
    error.details.get_or_insert_default().causes = Some(vec![cause]);
    error
}

/// Evaluates a policy's validations and audit annotations for one parameter object. Each of the two
/// lists has its own CEL cost budget.
fn evaluate(scope: &Scope<'_>, policy: &Policy) -> Evaluation {
    let mut evaluation = Evaluation::default();
    // The policy applies only if all its `matchConditions` are true.
    match scope.all_conditions_hold(&policy.conditions) {
        Ok(true) => {}
        Ok(false) => return evaluation,
        Err(why) => {
            evaluation.violations.push(Violation::error(0, why));
            return evaluation;
        }
    }
    let budget = &mut Budget::default();
    for (index, (validation, condition, message_expression)) in
        policy.validations.iter().enumerate()
    {
        match scope.test(condition, budget) {
            Ok(true) => {}
            Ok(false) => evaluation.violations.push(Violation {
                index,
                message: failure_message(scope, validation, message_expression.as_ref(), budget),
                reason: validation.reason.clone(),
                errored: false,
            }),
            Err(why) => evaluation.violations.push(Violation::error(index, why)),
        }
    }
    let budget = &mut Budget::default();
    for (index, (key, expression)) in policy.annotations.iter().enumerate() {
        match scope.evaluate(expression, budget) {
            Ok(Value::Text(text)) if !text.trim().is_empty() => {
                evaluation.annotations.push((
                    key.clone(),
                    text.trim().chars().take(MAX_ANNOTATION_CHARS).collect(),
                ));
            }
            Ok(Value::Text(_) | Value::Null) => {}
            Ok(other) => {
                let why = format!(
                    "valueExpression '{}' must evaluate to string or null but got {}",
                    expression.source,
                    other.type_name()
                );
                evaluation.violations.push(Violation::error(index, why));
            }
            Err(why) => evaluation.violations.push(Violation::error(index, why)),
        }
    }
    evaluation
}

/// The message of a failed validation. It is the result of `messageExpression` if that is one line
/// of acceptable length, or else `message`, or else a text that quotes the expression.
fn failure_message(
    scope: &Scope<'_>,
    validation: &Validation,
    expression: Option<&Expression>,
    budget: &mut Budget,
) -> String {
    if let Some(expression) = expression
        && let Ok(Value::Text(text)) = scope.evaluate(expression, budget)
    {
        let text = text.trim();
        if (1..=MAX_MESSAGE).contains(&text.len()) && !text.contains('\n') {
            return text.to_owned();
        }
    }
    match &validation.message {
        Some(message) => message.trim().to_owned(),
        None => format!("failed expression: {}", validation.expression.trim()),
    }
}
