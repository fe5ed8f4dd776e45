//! Evaluates a MutatingAdmissionPolicy. Each of its mutations is an ApplyConfiguration or a JSON
//! patch, and is applied to the result of the previous mutation.

use super::{objects_if_matched, params};
use crate::admission::dynamic::cel::{self, Scope};
use crate::admission::dynamic::configuration::{Binding, Expression, Policy};
use crate::admission::dynamic::request::{NewAndOld, Request};
use caravel_api::ApiError;
use caravel_cel::Budget;
use caravel_registry::admissionregistration::expression::Purpose;
use caravel_schema::patch::{PatchError, json};
use caravel_schema::tree::{ListKind, Shape};
use caravel_schema::{TypeRef, managed};
use serde_json::Value;
use std::sync::Arc;

/// Runs the policy's mutations on `objects`, the request's new and old object. Returns `None` if
/// the policy does not apply to the request. Otherwise returns the objects in the API version that
/// the policy matches, and whether the policy changed the new object.
pub(in crate::admission::dynamic) async fn mutate(
    request: &Request<'_>,
    policy: &Policy,
    binding: &Binding,
    objects: &Arc<NewAndOld>,
) -> Result<Option<(Arc<NewAndOld>, bool)>, ApiError> {
    let Some(original) = objects_if_matched(request, policy, binding, objects).await? else {
        return Ok(None);
    };
    // With `failurePolicy: Ignore`, a failure skips only the step that failed. Otherwise the
    // failure denies the request.
    let apply_failure_policy = |why: String| match policy.ignores_failures {
        true => Ok(()),
        false => Err(request.forbidden(
            objects,
            &format!(
                "policy '{}' with binding '{}' denied request: {why}",
                policy.name, binding.name
            ),
        )),
    };
    let param_objects = match params(request, policy, binding).await {
        Ok(param_objects) => param_objects,
        Err(why) => {
            apply_failure_policy(why)?;
            return Ok(None);
        }
    };
    // The mutations run once for each parameter object for which the `matchConditions` hold.
    let mut current = original.clone();
    let mut has_matched = false;
    for param in &param_objects {
        if !policy.conditions.is_empty() {
            let conditions_hold = || {
                let no_variables = None;
                Scope::new(request, &current, param, no_variables)
                    .all_conditions_hold(&policy.conditions)
            };
            match cel::run(conditions_hold).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(why) => {
                    apply_failure_policy(why)?;
                    continue;
                }
            }
        }
        has_matched = true;
        for (purpose, expression) in &policy.mutations {
            let apply = || {
                let scope = Scope::new(request, &current, param, Some(&policy.variables));
                let mutated = apply_mutation(
                    &scope,
                    *purpose,
                    expression,
                    &current.new,
                    request.body_schema_in(&current.version),
                )?;
                request.defaulted(&current.version, mutated)
            };
            match cel::run(apply).await {
                Ok(mutated) => {
                    current = NewAndOld::new(current.version.clone(), mutated, current.old.clone())
                }
                Err(why) => apply_failure_policy(why)?,
            }
        }
    }
    if !has_matched {
        return Ok(None);
    }
    let has_changed = current.new != original.new;
    Ok(Some((current, has_changed)))
}

/// Evaluates one mutation's expression, and applies the result to `object`, whose schema is `ty`.
/// `purpose` says which type of mutation it is.
fn apply_mutation(
    scope: &Scope<'_>,
    purpose: Purpose,
    expression: &Expression,
    object: &Value,
    ty: TypeRef<'_>,
) -> Result<Value, String> {
    let budget = &mut Budget::default();
    let patch = scope
        .evaluate(expression, budget)?
        .to_json(budget)
        .map_err(|why| why.to_string())?;
    match purpose {
        Purpose::JsonPatch => json_patch(object, &patch),
        _ => merge(object, &patch, ty),
    }
}

/// Applies a JSON patch. If one of its `test` operations fails, the object is returned unchanged.
fn json_patch(object: &Value, patch: &Value) -> Result<Value, String> {
    match json::apply(object, patch.to_string().as_bytes()) {
        Err(PatchError::TestFailed { .. }) => Ok(object.clone()),
        result => result.map_err(|error| format!("JSON Patch: {error}")),
    }
}

/// Merges as server-side apply does, but leaves the object's `managedFields` unchanged.
fn merge(object: &Value, patch: &Value, ty: TypeRef<'_>) -> Result<Value, String> {
    if !patch.is_object() {
        return Err("an apply configuration must evaluate to an Object".to_owned());
    }
    check_apply_configuration(patch, ty, "")
        .map_err(|why| format!("invalid ApplyConfiguration: {why}"))?;
    let writer = managed::Writer {
        manager: "mutating-admission-policy",
        api_version: object["apiVersion"].as_str().unwrap_or_default(),
        subresource: "",
        scope: managed::Scope::ALL,
        now: caravel_api::time::now(),
    };
    let force = true;
    let mut merged = managed::apply(Some(object), patch, ty, &writer, force)
        .map_err(|error| format!("error applying patch: {error}"))?;
    if let Some(meta) = merged.get_mut("metadata").and_then(Value::as_object_mut) {
        match object["metadata"].get("managedFields") {
            Some(fields) => meta.insert("managedFields".to_owned(), fields.clone()),
            None => meta.remove("managedFields"),
        };
    }
    Ok(merged)
}

/// Rejects unknown fields and atomic values. An atomic list, map or struct is replaced as a whole,
/// so applying one would drop the parts that the policy does not mention.
fn check_apply_configuration(patch: &Value, ty: TypeRef<'_>, path: &str) -> Result<(), String> {
    let is_atomic = match ty.shape() {
        Shape::Struct { atomic: true, .. } | Shape::Map { atomic: true, .. } => patch.is_object(),
        Shape::List {
            kind: ListKind::Atomic,
            ..
        } => patch.is_array(),
        _ => false,
    };
    if is_atomic {
        return Err(format!(
            "may not mutate atomic arrays, maps or structs: {path}"
        ));
    }
    match (patch, ty.shape()) {
        (Value::Array(items), Shape::List { .. }) => {
            for (index, item) in items.iter().enumerate() {
                check_apply_configuration(item, ty.item(), &format!("{path}[{index}]"))?;
            }
        }
        (Value::Object(members), Shape::Struct { .. } | Shape::Map { .. }) => {
            let accepts_unknown_fields = matches!(ty.shape(), Shape::Struct { open: true, .. });
            for (key, value) in members {
                match ty.child(key) {
                    Some(child) => {
                        check_apply_configuration(value, child, &format!("{path}.{key}"))?
                    }
                    None if accepts_unknown_fields => {}
                    None => return Err(format!("{path}.{key}: field not declared in schema")),
                }
            }
        }
        _ => {}
    }
    Ok(())
}
