//! The [`Host`] trait, through which the API server gives admission expressions their variables and
//! an authorizer. Also implements CEL's `authorizer` library.
//!
//! An `Authorization` is the value at any step of a chain such as
//! `authorizer.group('').resource('pods').check('get')`. Its `type_name` says which step that is.

use std::sync::Arc;

use crate::budget::{Budget, COST_UNIT, Failure};
use crate::value::{AccessCheck, Authorization, Evaluated, Value};

/// The type of the variable `authorizer`.
pub const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
pub(crate) const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";
const PATH_CHECK: &str = "kubernetes.authorization.PathCheck";
const GROUP_CHECK: &str = "kubernetes.authorization.GroupCheck";
const DECISION: &str = "kubernetes.authorization.Decision";

/// The cost of one authorization check. It lets an expression make at most two checks within its
/// cost limit.
const CHECK_COST: usize = 350_000 * COST_UNIT;

pub trait Host {
    /// A top-level variable such as `object`.
    fn variable(&self, name: &str) -> Option<Value>;
    /// The value of `variables.NAME` in an admission policy. It is computed on first use, and its
    /// cost is charged to `budget`.
    fn composed(&self, name: &str, budget: &mut Budget) -> Result<Value, Failure>;
    /// Whether `verb` is allowed, and the authorizer's reason.
    fn authorize(&self, check: &AccessCheck, verb: &str) -> (bool, String);
}

impl Value {
    /// Builds the variable `authorizer`. `request` has the attributes of the request that is being
    /// admitted, which `authorizer.requestResource` returns.
    pub fn authorizer(request: AccessCheck) -> Value {
        Value::Authorization(Arc::new(Authorization {
            type_name: AUTHORIZER,
            check: request,
            decision: Default::default(),
        }))
    }
}

impl Authorization {
    pub(crate) fn request_resource(&self) -> Value {
        Value::Authorization(Arc::new(Authorization {
            type_name: RESOURCE_CHECK,
            ..self.clone()
        }))
    }

    /// Calls a method of the `authorizer` library. `method` starts with a dot. Most methods return
    /// a copy of the check with one more attribute set.
    pub(crate) fn call(
        &self,
        method: &str,
        arguments: &[Value],
        host: &dyn Host,
        budget: &mut Budget,
    ) -> Evaluated {
        let texts = arguments.iter().map(|argument| match argument {
            // Each later method call copies the whole check at a fixed cost, so the length of an
            // argument is limited.
            Value::Text(text) if text.len() > 4096 => {
                Err(Failure::of("argument is longer than 4096 bytes"))
            }
            Value::Text(text) => Ok(text.as_str()),
            _ => Err(Failure::NoSuchOverload),
        });
        let texts: Vec<&str> = texts.collect::<Result<_, _>>()?;
        budget.spend(10 * COST_UNIT)?;
        let mut next = self.clone();
        let check = &mut next.check;
        // The `authorizer` variable holds the request's attributes for `requestResource`. A new
        // check starts without those attributes.
        if self.type_name == AUTHORIZER && method != ".serviceAccount" {
            *check = AccessCheck {
                service_account: check.service_account.take(),
                ..AccessCheck::default()
            };
        }
        let (is_allowed, reason) = &self.decision;
        match (self.type_name, method, texts.as_slice()) {
            (AUTHORIZER, ".serviceAccount", [namespace, name]) => {
                check.service_account = Some((namespace.to_string(), name.to_string()));
            }
            (AUTHORIZER, ".path", [text]) | (GROUP_CHECK, ".resource", [text])
                if text.trim().is_empty() =>
            {
                return Err(Failure::of(format!("{} must not be empty", &method[1..])));
            }
            (AUTHORIZER, ".path", [path]) => {
                (check.path, next.type_name) = (path.to_string(), PATH_CHECK)
            }
            (AUTHORIZER, ".group", [group]) => {
                (check.group, next.type_name) = (group.to_string(), GROUP_CHECK)
            }
            (GROUP_CHECK, ".resource", [resource]) => {
                (check.resource, next.type_name) = (resource.to_string(), RESOURCE_CHECK);
            }
            (RESOURCE_CHECK, ".subresource", [text]) => check.subresource = text.to_string(),
            (RESOURCE_CHECK, ".namespace", [text]) => check.namespace = text.to_string(),
            (RESOURCE_CHECK, ".name", [text]) => check.name = text.to_string(),
            (RESOURCE_CHECK, ".fieldSelector", [text]) => check.field_selector = text.to_string(),
            // No authorizer uses label selectors.
            (RESOURCE_CHECK, ".labelSelector", [_]) => {}
            (RESOURCE_CHECK | PATH_CHECK, ".check", [verb]) => {
                budget.spend(CHECK_COST)?;
                (next.decision, next.type_name) = (host.authorize(check, verb), DECISION);
            }
            (DECISION, ".allowed", []) => return Ok(Value::Bool(*is_allowed)),
            (DECISION, ".reason", []) => return Ok(Value::text(reason)),
            // The authorizers read local state only and cannot fail.
            (DECISION, ".errored", []) => return Ok(Value::Bool(false)),
            (DECISION, ".error", []) => return Ok(Value::text("")),
            _ => return Err(Failure::NoSuchOverload),
        }
        Ok(Value::Authorization(Arc::new(next)))
    }
}
