//! JSON merge patch (RFC 7386): a null removes a member, objects are merged, and any other value
//! replaces the old value.
//!
//! As in Kubernetes, and unlike the RFC, null members are also removed from the objects in a list.

use serde_json::{Map, Value};

/// Applies a merge patch.
pub fn apply(original: &Value, patch: &Value) -> Value {
    apply_owned(original.clone(), patch)
}

/// As [`apply`], and reuses the original's memory.
pub fn apply_owned(mut original: Value, patch: &Value) -> Value {
    match patch {
        Value::Object(members) => {
            if !original.is_object() {
                original = Value::Object(Map::new());
            }
            for (key, value) in members {
                let old = original.as_object_mut().and_then(|old| old.remove(key));
                if !value.is_null() {
                    original[key] = apply_owned(old.unwrap_or_default(), value);
                }
            }
            original
        }
        Value::Array(items) => items
            .iter()
            .map(|item| apply_owned(Value::Null, item))
            .collect(),
        _ => patch.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn objects_are_merged_nulls_remove_members_and_lists_are_replaced() {
        let original = json!({"a": {"b": 1, "c": 2}, "l": [1, 2]});
        let patched = apply(
            &original,
            &json!({"a": {"b": null, "d": 3}, "l": [3, null, {"e": null}]}),
        );
        assert_eq!(patched, json!({"a": {"c": 2, "d": 3}, "l": [3, null, {}]}));
    }
}
