//! Prunes the fields that an object's schema does not declare.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/pruning/algorithm.go`.

use serde_json::Value;

use super::{Additional, META_FIELDS, Structural};

/// The maximum number of pruned fields that are reported.
const MAX_NAMED: usize = 100;
const OBJECT_META: &str = "annotations creationTimestamp deletionGracePeriodSeconds deletionTimestamp finalizers generateName generation labels managedFields name namespace ownerReferences resourceVersion selfLink uid";

impl Structural {
    /// Prunes a whole object, and returns the sorted paths of the removed fields, such as
    /// `spec.list[0].bar`.
    pub fn prune(&self, object: &mut Value) -> Vec<String> {
        let mut pruning = Pruning::default();
        pruning.value(object, Some(self), true);
        pruning.unknown.sort();
        pruning.unknown
    }

    /// Like [`prune`](Self::prune), for a value that is not a whole object, such as a default.
    pub fn prune_part(&self, value: &mut Value) -> Vec<String> {
        let mut pruning = Pruning::default();
        pruning.value(value, Some(self), self.embedded);
        pruning.unknown.sort();
        pruning.unknown
    }
}

#[derive(Default)]
struct Pruning {
    path: String,
    unknown: Vec<String>,
}

impl Pruning {
    fn value(&mut self, value: &mut Value, schema: Option<&Structural>, embedded: bool) {
        if let Some(schema) = schema.filter(|schema| schema.preserve) {
            return self.preserving(value, schema, embedded);
        }
        match value {
            Value::Object(members) => members.retain(|key, value| {
                if embedded && META_FIELDS.contains(&key.as_str()) {
                    self.metadata(key, value);
                    return true;
                }
                let known = schema.is_some_and(|schema| {
                    schema.properties.contains_key(key.as_str())
                        || matches!(
                            schema.additional,
                            Some(Additional::Of(_) | Additional::Any(true))
                        )
                });
                if !known {
                    self.name(key);
                    return false;
                }
                let below = schema.and_then(|schema| schema.child(key));
                self.below(key, |pruning| {
                    pruning.value(value, below, is_embedded(below))
                });
                true
            }),
            Value::Array(items) => {
                let below = schema.and_then(|schema| schema.items.as_deref());
                for (index, item) in items.iter_mut().enumerate() {
                    self.item(index, |pruning| {
                        pruning.value(item, below, is_embedded(below))
                    });
                }
            }
            _ => {}
        }
    }

    /// Handles a node with `x-kubernetes-preserve-unknown-fields`. Its unknown fields stay, and
    /// pruning resumes in the declared ones.
    fn preserving(&mut self, value: &mut Value, schema: &Structural, embedded: bool) {
        match value {
            Value::Object(members) => {
                for (key, value) in members {
                    if embedded && META_FIELDS.contains(&key.as_str()) {
                        self.metadata(key, value);
                        continue;
                    }
                    if let Some(below) = schema.child(key) {
                        self.below(key, |pruning| {
                            pruning.value(value, Some(below), below.embedded)
                        });
                    }
                }
            }
            Value::Array(items) => {
                if let Some(below) = schema.items.as_deref() {
                    for (index, item) in items.iter_mut().enumerate() {
                        self.item(index, |pruning| {
                            pruning.preserving(item, below, below.embedded)
                        });
                    }
                }
            }
            _ => {}
        }
    }

    /// Prunes the metadata of an embedded object. The root's metadata is decoded separately, so it
    /// is skipped.
    fn metadata(&mut self, key: &str, value: &mut Value) {
        if let ("metadata", Value::Object(members), false) = (key, value, self.path.is_empty()) {
            members.retain(|name, _| {
                let known = OBJECT_META.split(' ').any(|known| known == name);
                if !known {
                    self.name(&format!("metadata.{name}"));
                }
                known
            });
        }
    }

    fn below(&mut self, key: &str, visit: impl FnOnce(&mut Self)) {
        let before = self.path.len();
        if before > 0 {
            self.path.push('.');
        }
        self.path.push_str(key);
        visit(self);
        self.path.truncate(before);
    }

    fn item(&mut self, index: usize, visit: impl FnOnce(&mut Self)) {
        let before = self.path.len();
        self.path.push_str(&format!("[{index}]"));
        visit(self);
        self.path.truncate(before);
    }

    fn name(&mut self, key: &str) {
        if self.unknown.len() < MAX_NAMED {
            self.below(key, |pruning| pruning.unknown.push(pruning.path.clone()));
        }
    }
}

fn is_embedded(schema: Option<&Structural>) -> bool {
    schema.is_some_and(|schema| schema.embedded)
}
