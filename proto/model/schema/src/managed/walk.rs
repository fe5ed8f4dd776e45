//! Walks over values with their types beside them: which fields there are, what merging makes of two,
//! and what is left when some are removed.
//!
//! Upstream: `structured-merge-diff/v6/typed` (`tofieldset.go`, `merge.go`, `remove.go`). A value whose
//! form is not what its type says counts as a leaf; nothing here fails.

use std::collections::{HashMap, HashSet};

use caravel_codec::tape::Node;
use serde_json::{Map, Value};

use super::set::{Set, field_key};
use crate::equality::zero_value;
use crate::tree::{ListKind, Shape, TypeRef};

/// What a value is to ownership.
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

fn is_named(ty: TypeRef<'_>, key: &str) -> bool {
    ty.field(key).is_some()
}

/// The FieldsV1 key of a list's item: its keys for a list of maps, itself for a set, else its place.
fn item_key(item: &Value, index: usize, kind: &ListKind) -> String {
    match kind {
        ListKind::Set => format!("v:{item}"),
        ListKind::Map(keys) => {
            let mut found: Vec<(&str, &Value)> = keys
                .iter()
                .filter_map(|key| {
                    Some((&*key.name, item.get(&*key.name).or(key.default.as_ref())?))
                })
                .collect();
            if found.is_empty() {
                return format!("i:{index}");
            }
            found.sort_by_key(|(name, _)| *name);
            let mut text = String::from("k:{");
            for (place, (name, value)) in found.iter().enumerate() {
                if place > 0 {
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

/// Every field of a value (upstream's `ToFieldSet`): leaves, items of lists, keys of maps and empty objects.
pub(crate) fn field_set(value: &Value, ty: TypeRef<'_>) -> Set {
    let mut set = Set::default();
    match form(value, ty) {
        Form::Leaf => set.member = true,
        Form::Map(map) => {
            for (key, value) in map {
                let below = ty.child_or_untyped(key);
                let mut inner = field_set(value, below);
                let empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
                inner.member |= empty || !is_named(ty, key);
                set.put(field_key(key), inner);
            }
        }
        Form::List(items) => {
            for (index, item) in items.iter().enumerate() {
                let mut inner = field_set(item, ty.item());
                inner.member = true;
                set.put(item_key(item, index, ty.list_kind()), inner);
            }
        }
    }
    set
}

/// The path of a list in which an item lacks a key or repeats one. Its items then have no names in FieldsV1.
pub fn ambiguous_list(value: &Value, ty: TypeRef<'_>) -> Option<String> {
    match value {
        Value::Object(map) => map.iter().find_map(|(key, value)| {
            let rest = ambiguous_list(value, ty.child_or_untyped(key))?;
            Some(format!(".{key}{rest}"))
        }),
        Value::Array(items) => {
            let (mut seen, has_keys) = (HashSet::new(), matches!(form(value, ty), Form::List(_)));
            items.iter().enumerate().find_map(|(index, item)| {
                let key = has_keys.then(|| item_key(item, index, ty.list_kind()));
                if key.is_some_and(|key| key.starts_with("i:") || !seen.insert(key)) {
                    return Some(String::new());
                }
                Some(format!("[{index}]{}", ambiguous_list(item, ty.item())?))
            })
        }
        _ => None,
    }
}

/// `live` with `applied` merged in (upstream's `Merge`): what is applied wins, what is not stays.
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
        // A null names no item, so it takes none away.
        (Form::Map(_) | Form::List(_), _) if applied.is_null() => live.clone(),
        _ => applied.clone(),
    }
}

/// The order is that of `applied`; items only in `live` keep their place among their neighbours.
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
    let mut seen = HashSet::new();
    let repeated: HashSet<&str> = live_keys
        .iter()
        .map(String::as_str)
        .filter(|key| !seen.insert(*key))
        .collect();
    let in_applied: HashSet<&str> = applied_keys.iter().map(String::as_str).collect();
    let mut shared = applied_keys
        .iter()
        .map(String::as_str)
        .filter(|key| live_items.contains_key(key))
        .peekable();
    let mut done: HashSet<&str> = HashSet::new();
    let mut merged = Vec::with_capacity(live.len() + applied.len());
    let (mut left, mut right) = (0, 0);
    while left < live.len() || right < applied.len() {
        if left < live.len() {
            let key = live_keys[left].as_str();
            if !in_applied.contains(key) {
                merged.push(live[left].clone());
                left += 1;
                continue;
            }
            // Shared, but merged already or not next in the applied order: it comes when its turn does.
            if shared.peek() != Some(&key) {
                left += 1;
                continue;
            }
        }
        if right < applied.len() {
            let key = applied_keys[right].as_str();
            // Live items that share a key are replaced. A key that is applied twice merges once.
            merged.push(
                match live_items
                    .get(key)
                    .filter(|_| !done.contains(key) && !repeated.contains(key))
                {
                    Some(live) => merge(live, &applied[right], ty.item()),
                    None => applied[right].clone(),
                },
            );
            done.insert(key);
            if shared.next_if_eq(&key).is_some() {
                left += 1;
            }
            right += 1;
        }
    }
    merged
}

/// `value` without the members of `gone` (upstream's `RemoveItems`); `None` when nothing is left of an object or list.
/// A member that loses all its content becomes null, so that it still counts as a field.
pub(crate) fn remove(value: &Value, gone: &Set, ty: TypeRef<'_>) -> Option<Value> {
    match form(value, ty) {
        Form::Leaf => Some(value.clone()),
        Form::Map(map) => {
            let mut left = Map::new();
            for (key, value) in map {
                match gone.children.get(&field_key(key)) {
                    None => {
                        left.insert(key.clone(), value.clone());
                    }
                    Some(gone) if gone.member => {}
                    Some(gone) => {
                        let value = remove(value, gone, ty.child_or_untyped(key));
                        left.insert(key.clone(), value.unwrap_or_default());
                    }
                }
            }
            // Upstream's object also has the zero values that Go writes, such as `time: null`.
            let mut zeros = zero_value(ty).into_iter().flat_map(Node::members);
            let has_content = !left.is_empty() || zeros.any(|(key, _)| !map.contains_key(key));
            has_content.then_some(Value::Object(left))
        }
        Form::List(items) => {
            let mut left = Vec::new();
            for (index, item) in items.iter().enumerate() {
                match gone.children.get(&item_key(item, index, ty.list_kind())) {
                    None => left.push(item.clone()),
                    Some(gone) if gone.member => {}
                    Some(gone) => left.extend(remove(item, gone, ty.item())),
                }
            }
            (!left.is_empty()).then_some(Value::Array(left))
        }
    }
}

/// The set with every named field on the way to a member made a member too (upstream's `EnsureNamedFieldsAreMembers`).
pub(crate) fn with_named(set: &Set, ty: TypeRef<'_>) -> Set {
    let mut full = Set {
        member: set.member,
        children: Default::default(),
    };
    for (key, inner) in &set.children {
        let (named, below) = match key.strip_prefix("f:") {
            Some(name) => (is_named(ty, name), ty.child_or_untyped(name)),
            None => (false, ty.item()),
        };
        let mut inner = with_named(inner, below);
        inner.member |= named;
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
