//! Lists that are sets or maps hold nothing twice.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/listtype/validation.go`.

use std::collections::HashMap;

use caravel_api::{FieldError, Path};
use serde_json::{Map, Value};

use super::{List, MAX_FAULTS, Structural};

impl Structural {
    /// What stands twice in lists that hold everything once.
    pub fn duplicates(&self, value: &Value, path: &Path) -> Vec<FieldError> {
        let mut found = Vec::new();
        self.look(value, path, &mut found);
        found
    }

    fn look(&self, value: &Value, path: &Path, found: &mut Vec<FieldError>) {
        if found.len() >= MAX_FAULTS {
            return;
        }
        match value {
            Value::Object(members) => {
                for (key, value) in members {
                    if let Some(property) = self.properties.get(key.as_str()) {
                        property.look(value, &path.child(key), found);
                    } else if let Some(below) = self.child(key) {
                        below.look(value, &path.key(key), found);
                    }
                }
            }
            Value::Array(items) => {
                match &self.list {
                    List::Atomic => {}
                    List::Set => twice(items.iter().map(Value::clone), path, found),
                    List::Map(keys) => {
                        let wrong = items
                            .iter()
                            .position(|item| !item.is_object() && !item.is_null());
                        if let Some(at) = wrong {
                            found.push(FieldError::invalid(
                                &path.index(at),
                                items[at].clone(),
                                "must be an object for an array of list-type map",
                            ));
                        } else {
                            twice(items.iter().map(|item| identity(item, keys)), path, found);
                        }
                    }
                }
                if let Some(below) = &self.items {
                    for (at, item) in items.iter().enumerate() {
                        if item.is_object() || item.is_array() {
                            below.look(item, &path.index(at), found);
                        }
                    }
                }
            }
            _ => {}
        }
    }
}

/// What makes an item of a list of maps what it is.
fn identity(item: &Value, keys: &[Box<str>]) -> Value {
    let keys = keys
        .iter()
        .filter_map(|key| Some((key.to_string(), item.get(&**key)?.clone())));
    Value::Object(keys.collect::<Map<_, _>>())
}

/// Each value that is there before is named once.
fn twice(values: impl Iterator<Item = Value>, path: &Path, found: &mut Vec<FieldError>) {
    let mut seen: HashMap<String, usize> = HashMap::new();
    for (at, value) in values.enumerate() {
        let times = seen.entry(value.to_string()).or_default();
        *times += 1;
        if *times == 2 && found.len() < MAX_FAULTS {
            found.push(FieldError::duplicate(&path.index(at), value));
        }
    }
}

/// Which old item an item was; only the items of a map list can be told.
pub(super) struct Before<'a> {
    keys: &'a [Box<str>],
    indices: HashMap<Value, usize>,
}

impl<'a> Before<'a> {
    pub fn new(list: &'a List, old: Option<&Value>) -> Before<'a> {
        let (keys, items) = match (list, old) {
            (List::Map(keys), Some(Value::Array(items))) => (keys.as_slice(), items.as_slice()),
            _ => (&[][..], &[][..]),
        };
        let indices = items
            .iter()
            .enumerate()
            .rev()
            .map(|(at, item)| (identity(item, keys), at));
        Before {
            keys,
            indices: indices.collect(),
        }
    }

    pub fn index(&self, item: &Value) -> Option<usize> {
        self.indices.get(&identity(item, self.keys)).copied()
    }
}
