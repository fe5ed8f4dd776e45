//! A set of field paths, stored as a tree in the shape of FieldsV1, the format of `managedFields`.
//!
//! The tree uses FieldsV1's keys (`f:name`, `k:{"name":"web"}`, `v:"x"`, `i:3`), which makes
//! decoding and encoding cheap. A path is in the set if its node has `is_member` set. Having
//! children is not enough: a set can contain `.data.x` without `.data`.

use std::collections::BTreeMap;

use caravel_api::field::abbreviated;
use serde_json::{Map, Value};

use super::scope::{Scope, ScopeCursor, TYPE_META, UNOWNED_METADATA};

/// The most paths that are listed for one manager in a conflict error.
const MAX_PATHS: usize = 1000;

/// A node of the tree. The root node represents the whole set.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct FieldSet {
    pub is_member: bool,
    pub children: BTreeMap<String, FieldSet>,
}

impl FieldSet {
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_member && self.children.is_empty()
    }

    /// Inserts a subtree under a key, unless the subtree is empty.
    pub(crate) fn put(&mut self, key: String, child: FieldSet) {
        if !child.is_empty() {
            self.children.insert(key, child);
        }
    }

    /// Decodes FieldsV1. Invalid keys are skipped.
    pub(crate) fn decode(fields: &Value) -> FieldSet {
        let mut set = FieldSet::default();
        let Some(map) = fields.as_object() else {
            return set;
        };
        for (key, child_fields) in map {
            if key == "." {
                set.is_member = true;
                continue;
            }
            if !matches!(key.as_bytes(), [b'f' | b'i' | b'k' | b'v', b':', ..]) {
                continue;
            }
            let mut child = FieldSet::decode(child_fields);
            // A leaf needs no `.` to be a member: `{"f:a":{}}` contains the path `.a`.
            child.is_member |= child.children.is_empty();
            set.children.insert(key.clone(), child);
        }
        set
    }

    /// Encodes the set as FieldsV1.
    pub(crate) fn encode(&self) -> Value {
        let mut map = Map::new();
        if self.is_member && !self.children.is_empty() {
            map.insert(".".into(), Value::Object(Map::new()));
        }
        for (key, child) in &self.children {
            map.insert(key.clone(), child.encode());
        }
        Value::Object(map)
    }

    pub(crate) fn union(&mut self, other: &FieldSet) {
        self.is_member |= other.is_member;
        for (key, theirs) in &other.children {
            match self.children.get_mut(key) {
                Some(ours) => ours.union(theirs),
                None => {
                    self.children.insert(key.clone(), theirs.clone());
                }
            }
        }
    }

    /// Removes the paths of `other`. Removing a path does not remove the paths below it.
    pub(crate) fn subtract(&mut self, other: &FieldSet) {
        if other.is_member {
            self.is_member = false;
        }
        // Iterate over the smaller set. Otherwise, subtracting one large set from the small sets of
        // many managers would take quadratic time.
        if self.children.len() < other.children.len() {
            self.children.retain(|key, ours| {
                if let Some(theirs) = other.children.get(key) {
                    ours.subtract(theirs);
                }
                !ours.is_empty()
            });
            return;
        }
        for (key, theirs) in &other.children {
            if let Some(ours) = self.children.get_mut(key) {
                ours.subtract(theirs);
                if ours.is_empty() {
                    self.children.remove(key);
                }
            }
        }
    }

    pub(crate) fn minus(mut self, other: &FieldSet) -> FieldSet {
        self.subtract(other);
        self
    }

    pub(crate) fn intersection(&self, other: &FieldSet) -> FieldSet {
        let mut both = FieldSet {
            is_member: self.is_member && other.is_member,
            children: BTreeMap::new(),
        };
        for (key, ours) in &self.children {
            if let Some(theirs) = other.children.get(key) {
                both.put(key.clone(), ours.intersection(theirs));
            }
        }
        both
    }

    /// Removes the fields that no manager can own, and those outside `scope`, which is the part of
    /// the object that a write may change.
    pub(super) fn restrict_to(&mut self, scope: Scope) {
        let remove = |set: &mut FieldSet, names: &[&str]| {
            for name in names {
                set.children.remove(&field_key(name));
            }
        };
        remove(self, TYPE_META);
        if let Some(metadata) = self.children.get_mut("f:metadata") {
            metadata.is_member = false;
            remove(metadata, UNOWNED_METADATA);
        }
        self.restrict(scope.root());
    }

    /// Removes the fields that are out of scope. `position` is this node's place within the scope,
    /// and `ScopeCursor::enter` returns `None` for a field outside the scope.
    fn restrict(&mut self, position: ScopeCursor) {
        self.children.retain(|key, child| {
            let inner = match key.strip_prefix("f:") {
                Some(name) => position.enter(name),
                None => Some(position),
            };
            let Some(inner) = inner else {
                return false;
            };
            child.restrict(inner);
            !child.is_empty()
        });
    }

    /// Up to [`MAX_PATHS`] paths of the set, in the form `.spec.containers[name="web"].image`.
    pub(crate) fn paths(&self) -> Vec<String> {
        fn walk(set: &FieldSet, path: &str, found: &mut Vec<String>) {
            if set.is_member {
                found.push(path.to_owned());
            }
            for (key, child) in &set.children {
                if found.len() < MAX_PATHS {
                    walk(
                        child,
                        &format!("{}{}", abbreviated(path), readable(key)),
                        found,
                    );
                }
            }
        }
        let mut found = Vec::new();
        walk(self, "", &mut found);
        found
    }
}

fn readable(key: &str) -> String {
    match key.split_at_checked(2) {
        Some(("f:", name)) => format!(".{name}"),
        Some(("v:", value)) => format!("[={value}]"),
        Some(("i:", index)) => format!("[{index}]"),
        Some(("k:", keys)) => match serde_json::from_str::<BTreeMap<String, Value>>(keys) {
            Ok(keys) => {
                let keys: Vec<String> = keys
                    .iter()
                    .map(|(name, value)| format!("{name}={value}"))
                    .collect();
                format!("[{}]", keys.join(","))
            }
            Err(_) => format!("[{keys}]"),
        },
        _ => format!(".{key}"),
    }
}

/// The FieldsV1 key of an object's field.
pub(crate) fn field_key(name: &str) -> String {
    let mut key = String::with_capacity(name.len() + 2);
    key.push_str("f:");
    key.push_str(name);
    key
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn encoding_and_set_operations() {
        let a = json!({"f:data": {".": {}, "f:x": {}, "f:y": {}}, "f:list": {"k:{\"name\":\"a\"}": {".": {}, "f:v": {}}}});
        let b = json!({"f:data": {"f:y": {}, "f:z": {}}});
        let (a_set, b_set) = (FieldSet::decode(&a), FieldSet::decode(&b));
        assert_eq!(a_set.encode(), a);
        assert_eq!(
            a_set.intersection(&b_set).encode(),
            json!({"f:data": {"f:y": {}}})
        );
        assert_eq!(
            a_set.clone().minus(&b_set).encode(),
            json!({"f:data": {".": {}, "f:x": {}}, "f:list": a["f:list"]})
        );
        let mut both = a_set.clone();
        both.union(&b_set);
        assert_eq!(
            both.encode()["f:data"],
            json!({".": {}, "f:x": {}, "f:y": {}, "f:z": {}})
        );
        assert_eq!(
            a_set.paths(),
            [
                ".data",
                ".data.x",
                ".data.y",
                ".list[name=\"a\"]",
                ".list[name=\"a\"].v"
            ]
        );
    }
}
