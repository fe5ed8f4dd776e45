//! Keeps a read-modify-write from storing the zero values that only the response had added (`docs/adr/037-*`).
//!
//! Otherwise `kubectl edit` would add `divisor: "0"` or `metadata: {}` to a pod template, and so start a rollout.

use crate::encoding::version;
use caravel_api::ApiError;
use caravel_registry::{Object, Resource};
use serde_json::Value;

/// `new`, without the members that completing `old` adds and that the client returned unchanged.
pub(super) fn without_echoed(
    resource: &dyn Resource,
    new: Box<dyn Object>,
    old: &dyn Object,
) -> Result<Box<dyn Object>, ApiError> {
    let old = old.to_value();
    let mut value = new.to_value();
    match version::completed(&old) {
        Some(completed) if remove(&mut value, &old, &completed) => {
            resource.from_value(value).map_err(ApiError::internal)
        }
        _ => Ok(new),
    }
}

/// Returns whether anything was removed.
fn remove(new: &mut Value, old: &Value, completed: &Value) -> bool {
    let mut removed = false;
    match (new, completed) {
        (Value::Array(items), Value::Array(completed)) => {
            for (index, (item, completed)) in items.iter_mut().zip(completed).enumerate() {
                removed |= remove(item, &old[index], completed);
            }
        }
        (Value::Object(members), Value::Object(completed)) => members.retain(|name, member| {
            let Some(completed) = completed.get(name) else {
                return true;
            };
            removed |= remove(member, &old[name], completed);
            let is_zero = member == completed || is_empty(member, completed);
            let is_echo = is_zero && old.get(name).is_none();
            removed |= is_echo;
            !is_echo
        }),
        _ => {}
    }
    removed
}

/// Decoding drops nulls, and turns that of a required list into `[]`.
fn is_empty(value: &Value, completed: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.iter().all(|(name, member)| {
            completed
                .get(name)
                .is_some_and(|completed| is_empty(member, completed))
        }),
        _ => false,
    }
}
