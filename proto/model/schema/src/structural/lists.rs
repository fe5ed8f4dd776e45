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
                match &self.list {
                    List::Atomic => {}
                    List::Set => report_repeats(items.iter().map(Value::clone), path, errors),
                    List::Map(keys) => {
                        let wrong = items
                            .iter()
                            .position(|item| !item.is_object() && !item.is_null());
                        if let Some(at) = wrong {
                            errors.push(FieldError::invalid(
                                &path.index(at),
                                items[at].clone(),
                                "must be an object for an array of list-type map",
                            ));
                        } else {
                            report_repeats(
                                items.iter().map(|item| identity(item, keys)),
                                path,
                                errors,
                            );
                        }
                    }
                }
                if let Some(child_schema) = &self.items {
                    for (at, item) in items.iter().enumerate() {
                        if item.is_object() || item.is_array() {
                            child_schema.find_duplicates(item, &path.index(at), errors);
                        }
                    }
                }
            }
            _ => {}
        }
    }
}

/// Returns the key fields of an item in a `map` list.
fn identity(item: &Value, keys: &[Box<str>]) -> Value {
    let keys = keys
        .iter()
        .filter_map(|key| Some((key.to_string(), item.get(&**key)?.clone())));
    Value::Object(keys.collect::<Map<_, _>>())
}

/// Reports each repeated value once, at its second occurrence.
fn report_repeats(values: impl Iterator<Item = Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let mut seen: HashMap<String, usize> = HashMap::new();
    for (at, value) in values.enumerate() {
        let times = seen.entry(value.to_string()).or_default();
        *times += 1;
        if *times == 2 && errors.len() < MAX_ERRORS {
            errors.push(FieldError::duplicate(&path.index(at), value));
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
        let (keys, items) = match (list, old) {
            (List::Map(keys), Some(Value::Array(items))) => (keys.as_slice(), items.as_slice()),
            _ => (&[][..], &[][..]),
        };
        // The items are inserted in reverse, so that the first of several equal keys wins.
        let indices = items
            .iter()
            .enumerate()
            .rev()
            .map(|(at, item)| (identity(item, keys), at));
        OldItems {
            keys,
            indices: indices.collect(),
        }
    }

    pub fn index(&self, item: &Value) -> Option<usize> {
        self.indices.get(&identity(item, self.keys)).copied()
    }
}
