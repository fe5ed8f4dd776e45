//! Strategic merge patch. Lists are merged by the merge key in their schema, and a patch may also
//! have the directives `$patch`, `$retainKeys`, `$setElementOrder/<list>` and
//! `$deleteFromPrimitiveList/<list>`.
//!
//! `merge_map` merges an object, and `merge_list` merges a list. They call each other for nested
//! values. A part of the patch that has nothing to merge with is copied by `strip_directives`.
//!
//! Upstream: `k8s.io/apimachinery/pkg/util/strategicpatch/patch.go`
//! (`StrategicMergeMapPatchUsingLookupPatchMeta`).

use std::collections::HashSet;

use serde_json::{Map, Value};

use super::PatchError;
use super::budget::{Budget, weight};
use super::list::{identity, positions_by_key, sort_merged_list};
use crate::tree::{Field, TypeRef};

const PATCH: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const ORDER: &str = "$setElementOrder/";
const DELETE: &str = "$deleteFromPrimitiveList/";
/// The merge key of a list of primitives, in which each item is its own identity.
const NO_MERGE_KEY: &str = "";

type Object = Map<String, Value>;

/// Applies a strategic merge patch to an object of type `ty`.
pub fn apply(original: &Value, patch: &Value, ty: TypeRef<'_>) -> Result<Value, PatchError> {
    apply_owned(original.clone(), patch.clone(), ty)
}

/// Like [`apply`], but takes ownership of the object and the patch, to reuse their memory.
pub fn apply_owned(original: Value, patch: Value, ty: TypeRef<'_>) -> Result<Value, PatchError> {
    // The total work is limited according to the size (`weight`) of the inputs.
    let budget = &mut Budget::new(weight(&original) + weight(&patch));
    match (original, patch) {
        (Value::Object(original), Value::Object(patch)) => {
            Ok(Value::Object(merge_map(original, patch, ty, budget)?))
        }
        (_, other) => Err(PatchError::Malformed(format!(
            "json: cannot unmarshal {} into Go value of type map[string]interface {{}}",
            match other {
                Value::String(_) => "string",
                Value::Number(_) => "number",
                Value::Bool(_) => "bool",
                Value::Array(_) => "array",
                Value::Null | Value::Object(_) => "object",
            }
        ))),
    }
}

/// Merges one object, in four steps. Each step takes the keys that it handles out of `patch`.
///
/// 1. `$patch` may replace or empty the whole object.
/// 2. [`retain_keys`] applies `$retainKeys`.
/// 3. [`order_lists`] merges the lists that have a `$setElementOrder`.
/// 4. The remaining members are merged one by one.
fn merge_map(
    mut original: Object,
    mut patch: Object,
    ty: TypeRef<'_>,
    budget: &mut Budget,
) -> Result<Object, PatchError> {
    match patch.remove(PATCH) {
        None => {}
        Some(directive) => match directive.as_str() {
            Some("replace") => return Ok(strip_object(patch)),
            Some("delete") => return Ok(Object::new()),
            Some("merge") => {}
            _ => return Err(bad_directive(&directive, &Value::Object(patch))),
        },
    }
    retain_keys(&mut original, &mut patch)?;
    order_lists(&mut original, &mut patch, ty, budget)?;
    for (key, value) in patch {
        if let Some(list) = key.strip_prefix(DELETE) {
            if let Some(Value::Array(items)) = original.get_mut(list) {
                let removed = value.as_array().ok_or_else(|| bad_list(&key))?;
                let removed: HashSet<&Value> = removed.iter().collect();
                charge(budget, items)?;
                items.retain(|item| !removed.contains(item));
            }
            continue;
        }
        if value.is_null() {
            original.remove(&key);
            continue;
        }
        let field = ty.field(&key);
        let merged = match (original.remove(&key), value) {
            (Some(Value::Object(old)), Value::Object(new))
                if !field.is_some_and(|field| field.replace) =>
            {
                let child_type = ty.child(&key).unwrap_or_else(|| crate::Schema::untyped());
                Value::Object(merge_map(old, new, child_type, budget)?)
            }
            (Some(Value::Array(old)), Value::Array(new))
                if field.is_some_and(|field| field.merge) =>
            {
                Value::Array(merge_list(old, new, field, list_item(ty, &key), budget)?)
            }
            // Anything else replaces the old value, including a list without the strategy `merge`.
            (_, new) => strip_directives(new),
        };
        original.insert(key, merged);
    }
    Ok(original)
}

/// Charges one pass over a list to the patch's work budget.
fn charge(budget: &mut Budget, list: &[Value]) -> Result<(), PatchError> {
    if budget.spend(list.iter().map(weight).sum()) {
        return Ok(());
    }
    Err(PatchError::TooLarge(
        "the patch merges into the same lists too many times: name each item once".into(),
    ))
}

fn list_item<'a>(ty: TypeRef<'a>, key: &str) -> TypeRef<'a> {
    ty.child(key)
        .map_or_else(|| crate::Schema::untyped(), TypeRef::item)
}

/// Applies `$retainKeys`, which removes every key that it does not list.
fn retain_keys(original: &mut Object, patch: &mut Object) -> Result<(), PatchError> {
    let Some(keys) = patch.remove(RETAIN_KEYS) else {
        return Ok(());
    };
    let Value::Array(keys) = keys else {
        return Err(bad_list(RETAIN_KEYS));
    };
    let keys: HashSet<&str> = keys.iter().filter_map(Value::as_str).collect();
    let is_retained = |key: &String| keys.contains(key.as_str()) || key.starts_with('$');
    let sets_only_retained_keys = patch
        .iter()
        .filter(|(_, value)| !value.is_null())
        .all(|(key, _)| is_retained(key));
    if !sets_only_retained_keys {
        return Err(PatchError::Malformed(
            "invalid patch format of retainKeys".into(),
        ));
    }
    original.retain(|key, _| is_retained(key));
    Ok(())
}

/// Merges and orders the lists that have a `$setElementOrder` directive. Up to three keys of the
/// patch concern such a list, and they are applied in this order:
///
/// ```text
/// the original's finalizers                         a b c
/// "finalizers": ["d"]                               d is added
/// "$deleteFromPrimitiveList/finalizers": ["b"]      b is removed
/// "$setElementOrder/finalizers": ["c", "a", "d"]    c a d
/// ```
fn order_lists(
    original: &mut Object,
    patch: &mut Object,
    ty: TypeRef<'_>,
    budget: &mut Budget,
) -> Result<(), PatchError> {
    let directives: Vec<String> = patch
        .keys()
        .filter(|key| key.starts_with(ORDER))
        .cloned()
        .collect();
    for directive in directives {
        let order = patch.remove(&directive).unwrap_or_default();
        let Value::Array(order) = order else {
            return Err(bad_list(&directive));
        };
        let name = &directive[ORDER.len()..];
        let field = ty.field(name);
        let merge_key = field.map_or(NO_MERGE_KEY, |field| &field.merge_key);
        let before = match original.get_mut(name) {
            Some(Value::Array(list)) => {
                charge(budget, list)?;
                Some(std::mem::take(list))
            }
            _ => None,
        };
        let deletions = patch.remove(&format!("{DELETE}{name}"));
        let old_positions = positions_by_key(before.as_deref().unwrap_or_default(), merge_key);
        let merged = match (before, patch.remove(name)) {
            (Some(old), Some(Value::Array(new))) => {
                check_order(&new, &order, merge_key, name)?;
                merge_list(old, new, field, list_item(ty, name), budget)?
            }
            (None, Some(Value::Array(new))) => {
                check_order(&new, &order, merge_key, name)?;
                strip_list(new)
            }
            (_, Some(Value::Null)) => {
                original.remove(name);
                continue;
            }
            (_, Some(_)) => return Err(bad_list(name)),
            // The patch has no items for this list, so the old ones are only filtered and sorted.
            (Some(old), None) => old,
            (None, None) => continue,
        };
        let removed: HashSet<&Value> = deletions
            .iter()
            .filter_map(Value::as_array)
            .flatten()
            .collect();
        let merged = merged
            .into_iter()
            .filter(|item| !removed.contains(item))
            .collect();
        original.insert(
            name.to_owned(),
            Value::Array(sort_merged_list(
                merged,
                &positions_by_key(&order, merge_key),
                &old_positions,
                merge_key,
            )),
        );
    }
    Ok(())
}

/// Checks that the patch's items appear in the same order as in its `$setElementOrder` list.
fn check_order(
    patch: &[Value],
    order: &[Value],
    merge_key: &str,
    name: &str,
) -> Result<(), PatchError> {
    let mut rest = order.iter();
    for item in patch.iter().filter(|item| item.get(PATCH).is_none()) {
        let wanted = identity(item, merge_key);
        if !rest.any(|next| wanted.is_some() && identity(next, merge_key) == wanted) {
            return Err(PatchError::Malformed(format!(
                "The order in patch list:\n{}\n doesn't match {ORDER}{name} list:\n{}\n",
                Value::from(patch),
                Value::from(order)
            )));
        }
    }
    Ok(())
}

/// Merges two lists whose items have the type `item_type`. `field` is the list's field in the
/// schema, which names the merge key.
fn merge_list(
    original: Vec<Value>,
    patch: Vec<Value>,
    field: Option<&Field>,
    item_type: TypeRef<'_>,
    budget: &mut Budget,
) -> Result<Vec<Value>, PatchError> {
    let merge_key = field.map_or(NO_MERGE_KEY, |field| &*field.merge_key);
    if original.is_empty() && patch.is_empty() {
        return Ok(original);
    }
    charge(budget, &original)?;
    let has_objects = original.iter().chain(&patch).any(Value::is_object);
    if !has_objects {
        return Ok(merge_primitives(&original, &patch));
    }
    if merge_key.is_empty() {
        let name = field.map_or("", |field| &*field.name);
        return Err(PatchError::Malformed(format!(
            "cannot merge lists without merge key for {name}"
        )));
    }
    let list_patch = ListPatch::parse(patch, merge_key)?;
    if list_patch.replaces_list {
        return Ok(strip_list(list_patch.items));
    }
    // Delete items, merge or append the others, and sort the result.
    let old_positions = positions_by_key(&original, merge_key);
    let order = positions_by_key(&list_patch.items, merge_key);
    let mut merged = original;
    merged.retain(|old| {
        old.get(merge_key)
            .is_none_or(|id| !list_patch.deleted.contains(id))
    });
    let mut merged_positions = positions_by_key(&merged, merge_key);
    for value in list_patch.items {
        let id = value
            .get(merge_key)
            .ok_or_else(|| no_merge_key(&value, merge_key))?;
        // A new item gets the position past the end, so the second arm appends it.
        let at = *merged_positions.entry(id.clone()).or_insert(merged.len());
        match (merged.get_mut(at), value) {
            (Some(Value::Object(old)), Value::Object(new)) => {
                *old = merge_map(std::mem::take(old), new, item_type, budget)?;
            }
            (_, value) => merged.push(strip_directives(value)),
        }
    }
    Ok(sort_merged_list(merged, &order, &old_positions, merge_key))
}

/// Merges two lists of primitives as sets.
fn merge_primitives(original: &[Value], patch: &[Value]) -> Vec<Value> {
    let mut seen = HashSet::new();
    let distinct = original
        .iter()
        .chain(patch)
        .filter(|value| seen.insert(*value));
    let merged = distinct.cloned().collect();
    let order = positions_by_key(patch, NO_MERGE_KEY);
    let old_positions = positions_by_key(original, NO_MERGE_KEY);
    sort_merged_list(merged, &order, &old_positions, NO_MERGE_KEY)
}

/// The patch of a list of objects, split by the items' `$patch` directives.
#[derive(Default)]
struct ListPatch {
    /// The items to merge or append.
    items: Vec<Value>,
    /// The values of the merge key of the items to delete.
    deleted: HashSet<Value>,
    replaces_list: bool,
}

impl ListPatch {
    fn parse(patch: Vec<Value>, merge_key: &str) -> Result<Self, PatchError> {
        let mut parsed = Self::default();
        for mut value in patch {
            let Some(directive) = value.get(PATCH).cloned() else {
                parsed.items.push(value);
                continue;
            };
            match directive.as_str() {
                Some("replace") => {
                    parsed.replaces_list = true;
                    // Upstream expects an element with only the directive. If the element has other
                    // members too, they are kept as an item.
                    if let Some(object) = value.as_object_mut() {
                        object.remove(PATCH);
                        if !object.is_empty() {
                            parsed.items.push(value);
                        }
                    }
                }
                Some("delete") => {
                    let id = value
                        .get(merge_key)
                        .ok_or_else(|| no_merge_key(&value, merge_key))?;
                    parsed.deleted.insert(id.clone());
                }
                Some("merge") => parsed.items.push(value),
                _ => return Err(bad_directive(&directive, &value)),
            }
        }
        Ok(parsed)
    }
}

/// Removes directives and null members from a patch's value, so that it can be put into the object.
fn strip_directives(value: Value) -> Value {
    match value {
        Value::Object(object) => Value::Object(strip_object(object)),
        Value::Array(items) => Value::Array(strip_list(items)),
        other => other,
    }
}

fn strip_object(mut object: Object) -> Object {
    let directive = |key: &str| {
        key == PATCH || key == RETAIN_KEYS || key.starts_with(ORDER) || key.starts_with(DELETE)
    };
    object.retain(|key, value| {
        *value = strip_directives(value.take());
        !directive(key) && !value.is_null()
    });
    object
}

fn strip_list(items: Vec<Value>) -> Vec<Value> {
    let dropped = |item: &Value| {
        let directive = item.get(PATCH).and_then(Value::as_str);
        directive == Some("delete")
            || (directive == Some("replace")
                && item.as_object().is_some_and(|item| item.len() == 1))
    };
    items
        .into_iter()
        .filter(|item| !dropped(item))
        .map(strip_directives)
        .collect()
}

fn bad_directive(directive: &Value, map: &Value) -> PatchError {
    PatchError::Malformed(format!("unknown patch type: {directive} in map: {map}"))
}

fn bad_list(name: &str) -> PatchError {
    PatchError::Malformed(format!("expected a list under {name}"))
}

fn no_merge_key(map: &Value, key: &str) -> PatchError {
    PatchError::Malformed(format!(
        "map: {map} does not contain declared merge key: {key}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schema;
    use serde_json::json;

    const POD: &str = "io.k8s.api.core.v1.PodSpec";
    const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
    const DEPLOYMENT: &str = "io.k8s.api.apps.v1.DeploymentSpec";

    /// Long lists are merged, but a patch that repeats an item too often exceeds the work budget.
    #[test]
    fn strategic_merge_accepts_long_lists_but_rejects_excessively_repeated_items() {
        let env = |names: std::ops::Range<usize>| -> Value {
            names.map(|n| json!({"name": format!("v{n}")})).collect()
        };
        // A pod spec that lists the same container `times` times.
        let pod = |env: Value, times: usize| json!({"containers": vec![json!({"name": "c", "env": env}); times]});
        let (original, ty) = (pod(env(0..20_000), 1), Schema::get().of(POD));
        let merged = apply(&original, &pod(env(10_000..30_000), 1), ty).unwrap();
        assert!(merged == pod(env(0..30_000), 1));
        let refused = apply(&original, &pod(env(0..1), 1000), ty).unwrap_err();
        assert_eq!(refused.code(), 413);
    }

    #[test]
    fn patches_give_the_expected_objects() {
        // Each case has a name, the type, the original, the patch and the expected result.
        let cases = [
            (
                "a new container is inserted first, as in Kubernetes' documentation",
                POD,
                json!({"containers": [{"name": "a", "image": "nginx"}]}),
                json!({"containers": [{"name": "b", "image": "redis"}]}),
                json!({"containers": [{"name": "b", "image": "redis"}, {"name": "a", "image": "nginx"}]}),
            ),
            (
                "an item merges by its key",
                POD,
                json!({"containers": [{"name": "a", "image": "x", "args": ["1"]}, {"name": "b", "image": "y"}]}),
                json!({"containers": [{"name": "b", "image": "z"}]}),
                json!({"containers": [{"name": "a", "image": "x", "args": ["1"]}, {"name": "b", "image": "z"}]}),
            ),
            (
                "a list without a strategy is replaced",
                POD,
                json!({"tolerations": [{"key": "a"}], "nodeSelector": {"x": "y"}}),
                json!({"tolerations": [{"key": "b"}], "nodeSelector": {"z": "w"}}),
                json!({"tolerations": [{"key": "b"}], "nodeSelector": {"x": "y", "z": "w"}}),
            ),
            (
                "delete one item",
                POD,
                json!({"containers": [{"name": "a"}, {"name": "b"}]}),
                json!({"containers": [{"name": "a", "$patch": "delete"}]}),
                json!({"containers": [{"name": "b"}]}),
            ),
            (
                "replace a list",
                POD,
                json!({"containers": [{"name": "a"}, {"name": "b"}]}),
                json!({"containers": [{"name": "c"}, {"$patch": "replace"}]}),
                json!({"containers": [{"name": "c"}]}),
            ),
            (
                "replace a map",
                META,
                json!({"labels": {"a": "1", "b": "2"}}),
                json!({"labels": {"$patch": "replace", "c": "3"}}),
                json!({"labels": {"c": "3"}}),
            ),
            (
                "$setElementOrder reorders a patched list",
                POD,
                json!({"containers": [{"name": "a", "image": "1"}, {"name": "server"}, {"name": "b", "image": "2"}]}),
                json!({"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}], "containers": [{"name": "a", "image": "9"}]}),
                json!({"containers": [{"name": "server"}, {"name": "b", "image": "2"}, {"name": "a", "image": "9"}]}),
            ),
            (
                "$setElementOrder reorders a list that is not otherwise patched",
                POD,
                json!({"containers": [{"name": "a"}, {"name": "b"}]}),
                json!({"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}),
                json!({"containers": [{"name": "b"}, {"name": "a"}]}),
            ),
            (
                "delete from a primitive list, in order",
                META,
                json!({"finalizers": ["a", "b", "c"]}),
                json!({"$deleteFromPrimitiveList/finalizers": ["b"], "$setElementOrder/finalizers": ["c", "a", "d"], "finalizers": ["d"]}),
                json!({"finalizers": ["c", "a", "d"]}),
            ),
            (
                "primitive lists merge as sets",
                META,
                json!({"finalizers": ["a"]}),
                json!({"finalizers": ["b", "a"]}),
                json!({"finalizers": ["b", "a"]}),
            ),
            (
                "retain keys",
                DEPLOYMENT,
                json!({"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}),
                json!({"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}),
                json!({"strategy": {"type": "Recreate"}}),
            ),
            (
                "null removes a key and is never stored",
                META,
                json!({"labels": {"a": "1", "b": "2"}}),
                json!({"labels": {"a": null, "z": null}, "annotations": {"x": null, "y": "1"}}),
                json!({"labels": {"b": "2"}, "annotations": {"y": "1"}}),
            ),
        ];
        for (name, definition, original, patch, expected) in cases {
            assert_eq!(
                apply(&original, &patch, Schema::get().of(definition)),
                Ok(expected),
                "{name}"
            );
        }
    }

    #[test]
    fn malformed_patches_are_refused() {
        let cases = [
            (
                json!({"containers": [{"image": "x"}]}),
                "does not contain declared merge key: name",
            ),
            (
                json!({"containers": [{"name": "x", "$patch": "burn"}]}),
                "unknown patch type: \"burn\"",
            ),
            (
                json!({"$retainKeys": ["a"], "b": 1}),
                "invalid patch format of retainKeys",
            ),
        ];
        for (patch, message) in cases {
            let error = apply(
                &json!({"containers": [{"name": "x"}]}),
                &patch,
                Schema::get().of(POD),
            )
            .unwrap_err();
            assert!(error.to_string().contains(message), "{error}");
        }
    }
}
