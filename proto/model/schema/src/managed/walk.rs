//! The operations of server-side apply on a value and its schema: listing its fields, merging two
//! values, and removing fields.
//!
//! Upstream: `structured-merge-diff/v6/typed` (`tofieldset.go`, `merge.go`, `remove.go`). A value that
//! does not match its type is treated as a leaf, so none of these operations can fail.
//!
//! A `FieldSet` is a tree with the keys of FieldsV1. A node's `is_member` says whether its field is
//! itself in the set, as opposed to only some of its children.

use std::collections::{HashMap, HashSet};

use caravel_codec::tape::Node;
use serde_json::{Map, Value};

use super::set::{FieldSet, field_key};
use crate::equality::zero_value;
use crate::tree::{ListKind, Shape, TypeRef};

/// How a value is divided into fields that can have different owners.
enum Form<'v> {
    /// Owned as a whole.
    Leaf,
    Map(&'v Map<String, Value>),
    List(&'v [Value]),
}

fn form<'v>(value: &'v Value, ty: TypeRef<'_>) -> Form<'v> {
    match (ty.shape(), value) {
        (
            Shape::Struct { atomic: true, .. }
            | Shape::Map { atomic: true, .. }
            | Shape::Untyped { atomic: true },
            _,
        ) => Form::Leaf,
        (Shape::Struct { .. } | Shape::Map { .. } | Shape::Untyped { .. }, Value::Object(map)) => {
            Form::Map(map)
        }
        (
            Shape::List {
                kind: ListKind::Set | ListKind::Map(_),
                ..
            },
            Value::Array(items),
        ) => Form::List(items),
        _ => Form::Leaf,
    }
}

fn is_struct_field(ty: TypeRef<'_>, key: &str) -> bool {
    ty.field(key).is_some()
}

/// The FieldsV1 key of a list item: its key fields (`k:`) in a list of type `map`, its value (`v:`)
/// in a `set`, and otherwise its index (`i:`).
fn item_key(item: &Value, index: usize, kind: &ListKind) -> String {
    match kind {
        ListKind::Set => format!("v:{item}"),
        ListKind::Map(keys) => {
            let mut found: Vec<(&str, &Value)> = keys
                .iter()
                .filter_map(|key| {
                    let value = item.get(&*key.name).or(key.default.as_ref())?;
                    Some((&*key.name, value))
                })
                .collect();
            if found.is_empty() {
                return format!("i:{index}");
            }
            found.sort_by_key(|(name, _)| *name);
            let mut text = String::from("k:{");
            for (position, (name, value)) in found.iter().enumerate() {
                if position > 0 {
                    text.push(',');
                }
                text.push_str(&format!("{}:{value}", Value::from(*name)));
            }
            text.push('}');
            text
        }
        ListKind::Atomic => format!("i:{index}"),
    }
}

/// Every field of a value (upstream's `ToFieldSet`): leaves, items of lists, keys of maps and
/// empty objects.
pub(crate) fn field_set(value: &Value, ty: TypeRef<'_>) -> FieldSet {
    let mut set = FieldSet::default();
    match form(value, ty) {
        Form::Leaf => set.is_member = true,
        Form::Map(map) => {
            for (key, value) in map {
                let child_type = ty.child_or_untyped(key);
                let mut inner = field_set(value, child_type);
                let empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
                // A struct field with content, such as `spec`, is only a path to its children. A
                // map key or an empty field is a member itself.
                inner.is_member |= empty || !is_struct_field(ty, key);
                set.put(field_key(key), inner);
            }
        }
        Form::List(items) => {
            for (index, item) in items.iter().enumerate() {
                let mut inner = field_set(item, ty.item());
                inner.is_member = true;
                set.put(item_key(item, index, ty.list_kind()), inner);
            }
        }
    }
    set
}

/// The path of the first list in which an item lacks its key fields, or two items have the same
/// key. FieldsV1 cannot identify the items of such a list.
pub fn ambiguous_list(value: &Value, ty: TypeRef<'_>) -> Option<String> {
    match value {
        Value::Object(map) => map.iter().find_map(|(key, value)| {
            let rest = ambiguous_list(value, ty.child_or_untyped(key))?;
            Some(format!(".{key}{rest}"))
        }),
        Value::Array(items) => {
            let has_keys = matches!(form(value, ty), Form::List(_));
            let mut seen = HashSet::new();
            for (index, item) in items.iter().enumerate() {
                if has_keys {
                    let key = item_key(item, index, ty.list_kind());
                    let lacks_key_fields = key.starts_with("i:");
                    let is_duplicate = !seen.insert(key);
                    if lacks_key_fields || is_duplicate {
                        // The empty path stands for this list, and the callers prepend their steps.
                        return Some(String::new());
                    }
                }
                if let Some(rest) = ambiguous_list(item, ty.item()) {
                    return Some(format!("[{index}]{rest}"));
                }
            }
            None
        }
        _ => None,
    }
}

/// Merges `applied` into `live` (upstream's `Merge`). Applied fields win, and the other live fields
/// stay.
pub(crate) fn merge(live: &Value, applied: &Value, ty: TypeRef<'_>) -> Value {
    match (form(live, ty), form(applied, ty)) {
        (Form::Map(live), Form::Map(applied)) => {
            let kept = live.iter().filter(|(key, _)| !applied.contains_key(*key));
            let mut merged: Map<_, _> = kept
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect();
            for (key, value) in applied {
                let value = match live.get(key) {
                    Some(live) => merge(live, value, ty.child_or_untyped(key)),
                    None => value.clone(),
                };
                merged.insert(key.clone(), value);
            }
            Value::Object(merged)
        }
        (Form::List(live), Form::List(applied)) => Value::Array(merge_lists(live, applied, ty)),
        // An applied `null` leaves a map or list unchanged.
        (Form::Map(_) | Form::List(_), _) if applied.is_null() => live.clone(),
        _ => applied.clone(),
    }
}

/// Merges two lists by their items' keys. Applied items get the order of `applied`, and items that
/// are only in `live` keep their position among their neighbours.
///
/// The loop advances through `live` until it reaches the next item that `applied` expects, and then
/// takes one item from `applied`. For the live list `a x b` and the applied list `b a`:
///
/// ```text
/// live a     skipped, because b is expected first
/// live x     copied, because it is not applied      x
/// live b     expected, so applied b is merged       x b
/// (end)      applied a is merged                    x b a
/// ```
fn merge_lists(live: &[Value], applied: &[Value], ty: TypeRef<'_>) -> Vec<Value> {
    let kind = ty.list_kind();
    let keys = |list: &[Value]| -> Vec<String> {
        list.iter()
            .enumerate()
            .map(|(index, item)| item_key(item, index, kind))
            .collect()
    };
    let (live_keys, applied_keys) = (keys(live), keys(applied));
    let live_items: HashMap<&str, &Value> =
        live_keys.iter().map(String::as_str).zip(live).collect();
    let repeated_in_live = repeated_keys(&live_keys);
    let in_applied: HashSet<&str> = applied_keys.iter().map(String::as_str).collect();
    // These keys are in both lists, in the applied order. `live_index` waits at each in turn.
    let mut expected_keys = applied_keys
        .iter()
        .map(String::as_str)
        .filter(|key| live_items.contains_key(key))
        .peekable();
    let mut applied_so_far: HashSet<&str> = HashSet::new();
    let mut merged = Vec::with_capacity(live.len() + applied.len());
    let (mut live_index, mut applied_index) = (0, 0);
    while live_index < live.len() || applied_index < applied.len() {
        if live_index < live.len() {
            let key = live_keys[live_index].as_str();
            if !in_applied.contains(key) {
                merged.push(live[live_index].clone());
                live_index += 1;
                continue;
            }
            // This item is in both lists, but is not the next one in the applied order. Skip it
            // here, because it is merged when `applied_index` reaches it, or already has been.
            if expected_keys.peek() != Some(&key) {
                live_index += 1;
                continue;
            }
        }
        if applied_index < applied.len() {
            let key = applied_keys[applied_index].as_str();
            // If several live items have this key, the applied item replaces them instead of
            // merging. If a key is applied twice, only the first item is merged with the live one.
            let may_merge = !applied_so_far.contains(key) && !repeated_in_live.contains(key);
            let applied_item = &applied[applied_index];
            merged.push(match live_items.get(key) {
                Some(live_item) if may_merge => merge(live_item, applied_item, ty.item()),
                _ => applied_item.clone(),
            });
            applied_so_far.insert(key);
            // If the applied item is also in `live`, both lists move on. If the item is new,
            // `live_index` stays at the live item that a later applied item matches.
            if expected_keys.peek() == Some(&key) {
                expected_keys.next();
                live_index += 1;
            }
            applied_index += 1;
        }
    }
    merged
}

fn repeated_keys(keys: &[String]) -> HashSet<&str> {
    let (mut seen, mut repeated) = (HashSet::new(), HashSet::new());
    for key in keys {
        let is_new = seen.insert(key.as_str());
        if !is_new {
            repeated.insert(key.as_str());
        }
    }
    repeated
}

/// Returns `value` without the fields in `to_remove` (upstream's `RemoveItems`), or `None` if
/// `value` is an object or list that becomes empty. A nested field that becomes empty is set to
/// null instead of being dropped, so that it still counts as a field.
pub(crate) fn remove(value: &Value, to_remove: &FieldSet, ty: TypeRef<'_>) -> Option<Value> {
    match form(value, ty) {
        Form::Leaf => Some(value.clone()),
        Form::Map(map) => {
            let mut remaining = Map::new();
            for (key, value) in map {
                match to_remove.children.get(&field_key(key)) {
                    None => {
                        remaining.insert(key.clone(), value.clone());
                    }
                    Some(to_remove) if to_remove.is_member => {}
                    Some(to_remove) => {
                        let value = remove(value, to_remove, ty.child_or_untyped(key));
                        remaining.insert(key.clone(), value.unwrap_or_default());
                    }
                }
            }
            // In Kubernetes, an object is not empty while it has a field that Go writes even when
            // unset, such as `time: null`. `map` may omit those fields, so `zeros` lists them.
            let mut zeros = zero_value(ty).into_iter().flat_map(Node::members);
            let has_content = !remaining.is_empty() || zeros.any(|(key, _)| !map.contains_key(key));
            has_content.then_some(Value::Object(remaining))
        }
        Form::List(items) => {
            let mut remaining = Vec::new();
            for (index, item) in items.iter().enumerate() {
                match to_remove
                    .children
                    .get(&item_key(item, index, ty.list_kind()))
                {
                    None => remaining.push(item.clone()),
                    Some(to_remove) if to_remove.is_member => {}
                    Some(to_remove) => remaining.extend(remove(item, to_remove, ty.item())),
                }
            }
            (!remaining.is_empty()).then_some(Value::Array(remaining))
        }
    }
}

/// Returns a copy of `set` in which every struct field on the path to a member is a member too. Map
/// keys and list items are not added (upstream's `EnsureNamedFieldsAreMembers`).
pub(crate) fn with_parent_fields(set: &FieldSet, ty: TypeRef<'_>) -> FieldSet {
    let mut full = FieldSet {
        is_member: set.is_member,
        children: Default::default(),
    };
    for (key, inner) in &set.children {
        let (is_field, child_type) = match key.strip_prefix("f:") {
            Some(name) => (is_struct_field(ty, name), ty.child_or_untyped(name)),
            None => (false, ty.item()),
        };
        let mut inner = with_parent_fields(inner, child_type);
        inner.is_member |= is_field;
        full.children.insert(key.clone(), inner);
    }
    full
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Schema;
    use serde_json::json;

    fn ty(name: &str) -> TypeRef<'static> {
        Schema::get().of(name)
    }

    #[test]
    fn fields_of_a_pod() {
        let pod = json!({
            "metadata": {"labels": {"app": "x"}},
            "spec": {
                "containers": [{"name": "c", "image": "i", "command": ["a"], "ports": [{"containerPort": 80}], "securityContext": {}}],
                "nodeSelector": {"a": "b"},
            },
        });
        // `command` and `nodeSelector` are atomic, so they have no children. The port's key has the
        // default `protocol`. A `.` marks a member that also has children.
        assert_eq!(
            field_set(&pod, ty("io.k8s.api.core.v1.Pod")).encode(),
            json!({
                "f:metadata": {"f:labels": {"f:app": {}}},
                "f:spec": {
                    "f:containers": {"k:{\"name\":\"c\"}": {
                        ".": {}, "f:name": {}, "f:image": {}, "f:command": {},
                        "f:ports": {"k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}},
                        "f:securityContext": {},
                    }},
                    "f:nodeSelector": {},
                },
            })
        );
    }

    #[test]
    fn lists_keep_their_order() {
        let list =
            |names: &[&str]| -> Value { names.iter().map(|name| json!({"name": name})).collect() };
        // Each case has the live list, the applied list, and the merged list.
        let cases: &[(&[&str], &[&str], &[&str])] = &[
            (&["a", "b"], &["b", "a"], &["b", "a"]),
            (&["a", "b", "c"], &["a", "c"], &["a", "b", "c"]),
            (&["a"], &["b"], &["a", "b"]),
            (&["a", "b"], &["b", "x"], &["a", "b", "x"]),
            (&[], &["x"], &["x"]),
            (&["a", "x", "b"], &["b", "a"], &["x", "b", "a"]),
            (&["a", "x", "a"], &["a"], &["a", "x"]),
            (&["a", "a", "x"], &["a", "a"], &["a", "a", "x"]),
            (&["a", "x", "a"], &["a", "a"], &["a", "x", "a"]),
        ];
        let containers = ty("io.k8s.api.core.v1.PodSpec")
            .child("containers")
            .unwrap();
        for (live, applied, expected) in cases {
            assert_eq!(
                merge(&list(live), &list(applied), containers),
                list(expected),
                "{live:?} + {applied:?}"
            );
        }
    }
}
