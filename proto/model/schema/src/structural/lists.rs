//! Finds duplicates in lists whose `x-kubernetes-list-type` is `set` or `map`, and matches the
//! items of an updated list with those of the old list. A `Structural` is one node of a CRD's
//! schema.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/listtype/validation.go`.

use std::collections::HashMap;

use caravel_api::{FieldError, Path};
use serde_json::{Map, Value};

use super::{List, MAX_ERRORS, Structural};

impl Structural {
    /// Returns an error for each duplicate in the `set` and `map` lists within `value`.
    pub fn duplicates(&self, value: &Value, path: &Path) -> Vec<FieldError> {
        let mut errors = Vec::new();
        self.find_duplicates(value, path, &mut errors);
        errors
    }

    fn find_duplicates(&self, value: &Value, path: &Path, errors: &mut Vec<FieldError>) {
        if errors.len() >= MAX_ERRORS {
            return;
        }
        match value {
            Value::Object(members) => {
                for (key, value) in members {
                    if let Some(property) = self.properties.get(key.as_str()) {
                        property.find_duplicates(value, &path.child(key), errors);
                    } else if let Some(child_schema) = self.child(key) {
                        // The member is described by `additionalProperties`.
                        child_schema.find_duplicates(value, &path.key(key), errors);
                    }
                }
            }
            Value::Array(items) => {
                self.find_repeated_items(items, path, errors);
                let Some(item_schema) = &self.items else {
                    return;
                };
                for (index, item) in items.iter().enumerate() {
                    if item.is_object() || item.is_array() {
                        item_schema.find_duplicates(item, &path.index(index), errors);
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks the items of one list, without descending into them.
    fn find_repeated_items(&self, items: &[Value], path: &Path, errors: &mut Vec<FieldError>) {
        match &self.list {
            List::Atomic => {}
            List::Set => report_repeats(items.iter().cloned(), path, errors),
            List::Map(keys) => {
                let first_non_object = items
                    .iter()
                    .position(|item| !item.is_object() && !item.is_null());
                if let Some(index) = first_non_object {
                    errors.push(FieldError::invalid(
                        &path.index(index),
                        items[index].clone(),
                        "must be an object for an array of list-type map",
                    ));
                    return;
                }
                let item_keys = items.iter().map(|item| key_fields(item, keys));
                report_repeats(item_keys, path, errors);
            }
        }
    }
}

/// Returns the key fields of an item in a `map` list.
fn key_fields(item: &Value, keys: &[Box<str>]) -> Value {
    let keys = keys
        .iter()
        .filter_map(|key| Some((key.to_string(), item.get(&**key)?.clone())));
    Value::Object(keys.collect::<Map<_, _>>())
}

/// Reports each repeated value once, at its second occurrence.
fn report_repeats(values: impl Iterator<Item = Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let mut seen: HashMap<String, usize> = HashMap::new();
    for (index, value) in values.enumerate() {
        let times = seen.entry(value.to_string()).or_default();
        *times += 1;
        if *times == 2 && errors.len() < MAX_ERRORS {
            errors.push(FieldError::duplicate(&path.index(index), value));
        }
    }
}

/// An index of the old list, to find the item that a new item replaces. Only the items of a `map`
/// list can be matched, by their key fields.
pub(super) struct OldItems<'a> {
    keys: &'a [Box<str>],
    indices: HashMap<Value, usize>,
}

impl<'a> OldItems<'a> {
    pub fn new(list: &'a List, old: Option<&Value>) -> OldItems<'a> {
        let (List::Map(keys), Some(Value::Array(items))) = (list, old) else {
            return OldItems {
                keys: &[],
                indices: HashMap::new(),
            };
        };
        let mut indices = HashMap::with_capacity(items.len());
        for (index, item) in items.iter().enumerate() {
            // The first of several items with equal keys wins.
            indices.entry(key_fields(item, keys)).or_insert(index);
        }
        OldItems { keys, indices }
    }

    pub fn index(&self, item: &Value) -> Option<usize> {
        self.indices.get(&key_fields(item, self.keys)).copied()
    }
}
