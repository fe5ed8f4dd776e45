//! Evaluates the CEL expressions of one webhook or policy against one request.

use super::configuration::Expression;
use super::request::{NewAndOld, Request};
use crate::authorization;
use caravel_api::selector::parse_fields;
use caravel_auth::{Attributes, UserInfo};
use caravel_cel::{AccessCheck, Budget, Failure, Host, Value};
use caravel_registry::extension::blocking::blocking;
use std::cell::RefCell;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The cost budget of all match conditions of one webhook or policy.
const CONDITIONS_COST: usize = 2_500_000;

/// Runs `work`, a CEL evaluation, without blocking other tasks. After a long evaluation it yields
/// to the runtime, so that the request's timeout gets a chance to fire.
pub(super) async fn run<T>(work: impl FnOnce() -> T) -> T {
    let started = Instant::now();
    let result = blocking(work);
    if started.elapsed() > Duration::from_millis(10) {
        tokio::task::yield_now().await;
    }
    result
}

/// The CEL variables of one evaluation. A policy's own `variables` are computed on first use.
pub(super) struct Scope<'a> {
    request: &'a Request<'a>,
    objects: &'a NewAndOld,
    params: &'a Value,
    variables: Option<&'a HashMap<String, Expression>>,
    computed: RefCell<HashMap<String, Result<Value, Failure>>>,
}

impl<'a> Scope<'a> {
    pub(super) fn new(
        request: &'a Request<'a>,
        objects: &'a NewAndOld,
        params: &'a Value,
        variables: Option<&'a HashMap<String, Expression>>,
    ) -> Self {
        Self {
            request,
            objects,
            params,
            variables,
            computed: RefCell::default(),
        }
    }

    fn evaluate_program(
        &self,
        expression: &Expression,
        budget: &mut Budget,
    ) -> Result<Value, Failure> {
        match &expression.program {
            Ok(program) => program.evaluate_in(self, budget),
            Err(why) => Err(Failure::Error(why.to_string())),
        }
    }

    pub(super) fn evaluate(
        &self,
        expression: &Expression,
        budget: &mut Budget,
    ) -> Result<Value, String> {
        self.evaluate_program(expression, budget)
            .map_err(|failure| match failure {
                Failure::OutOfBudget => failure.to_string(),
                _ => format!(
                    "expression '{}' resulted in error: {failure}",
                    expression.source
                ),
            })
    }

    pub(super) fn test(
        &self,
        expression: &Expression,
        budget: &mut Budget,
    ) -> Result<bool, String> {
        match self.evaluate(expression, budget)? {
            Value::Bool(truth) => Ok(truth),
            other => Err(format!(
                "expression '{}' must evaluate to bool but got {}",
                expression.source,
                other.type_name()
            )),
        }
    }

    /// Whether all match conditions are true. If any condition is false, errors in the other
    /// conditions are ignored.
    pub(super) fn all_conditions_hold(&self, conditions: &[Expression]) -> Result<bool, String> {
        let mut budget = Budget::of(CONDITIONS_COST);
        let mut first_error = None;
        for condition in conditions {
            match self.test(condition, &mut budget) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        match first_error {
            Some(error) => Err(error),
            None => Ok(true),
        }
    }

    fn namespace(&self) -> Value {
        let entry = self.request.namespace().ok().flatten();
        let json = entry.and_then(|entry| serde_json::from_slice(&entry.json).ok());
        Value::from_json(&json.unwrap_or_default())
    }
}

impl Host for Scope<'_> {
    fn variable(&self, name: &str) -> Option<Value> {
        let Self {
            request, objects, ..
        } = self;
        // `objects.variables` has one cache slot for each of the first four variables.
        let cached = |slot: usize, make: &dyn Fn() -> Value| {
            objects.variables[slot].get_or_init(make).clone()
        };
        Some(match name {
            "object" => cached(0, &|| Value::from_json(&objects.new)),
            "oldObject" => cached(1, &|| Value::from_json(&objects.old)),
            "request" => cached(2, &|| Value::from_json(&request.attributes(objects))),
            "namespaceObject" => cached(3, &|| self.namespace()),
            "params" => self.params.clone(),
            "authorizer" => Value::authorizer(AccessCheck {
                group: request.target.version.group.to_string(),
                resource: request.target.version.plural.to_string(),
                subresource: request.target.subresource.to_owned(),
                namespace: request.target.namespace.clone(),
                name: request
                    .name(objects.new["metadata"]["name"].as_str())
                    .to_owned(),
                ..AccessCheck::default()
            }),
            _ => return None,
        })
    }

    /// Evaluates one of the policy's `variables`, and caches the result.
    fn composed(&self, name: &str, budget: &mut Budget) -> Result<Value, Failure> {
        if let Some(known) = self.computed.borrow().get(name) {
            return known.clone();
        }
        let expression = self.variables.and_then(|variables| variables.get(name));
        let expression =
            expression.ok_or_else(|| Failure::Error(format!("no such key: {name}")))?;
        // A variable that repeats the name of an earlier one can refer to itself. Caching this
        // error during the evaluation prevents endless recursion.
        let cycle = Failure::Error(format!("variable {name:?} refers to itself"));
        self.computed
            .borrow_mut()
            .insert(name.to_owned(), Err(cycle));
        let result = self
            .evaluate_program(expression, budget)
            .map_err(|failure| match failure {
                Failure::Variable(_) => failure,
                _ if failure.is_fatal() => failure,
                _ => Failure::Variable(
                    format!("composited variable {name:?} fails to evaluate: {failure}").into(),
                ),
            });
        self.computed
            .borrow_mut()
            .insert(name.to_owned(), result.clone());
        result
    }

    /// Runs a check of the CEL `authorizer`. Returns whether `verb` is allowed, and the reason.
    fn authorize(&self, check: &AccessCheck, verb: &str) -> (bool, String) {
        let account = check
            .service_account
            .as_ref()
            .map(|(namespace, name)| UserInfo::service_account(namespace, name, ""));
        let fields = parse_fields(&check.field_selector).unwrap_or_default();
        let attributes = Attributes {
            version: "*",
            group: &check.group,
            resource: &check.resource,
            subresource: &check.subresource,
            namespace: &check.namespace,
            name: &check.name,
            fields: &fields,
            ..Attributes::path(
                account.as_ref().unwrap_or(self.request.caller.user),
                verb,
                &check.path,
            )
        };
        let decision = authorization::decide(&self.request.caller.dynamic.store, &attributes);
        (decision.is_allowed(), decision.reason().to_owned())
    }
}
