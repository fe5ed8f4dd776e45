//! Prunes the fields of a custom resource that its structural schema (`Structural`) does not
//! declare. A schema's `preserve` is `x-kubernetes-preserve-unknown-fields`, and its `embedded` is
//! `x-kubernetes-embedded-resource`.
//!
//! Follows `apiextensions-apiserver/pkg/apiserver/schema/pruning/algorithm.go`.

use serde_json::Value;

use super::{Additional, META_FIELDS, Structural};

/// The maximum number of pruned fields that are reported.
const MAX_REPORTED: usize = 100;
/// The fields of ObjectMeta, separated by spaces.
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
    /// Prunes one value. `embedded` says that the value is a Kubernetes object, whose `apiVersion`,
    /// `kind` and `metadata` are kept even if the schema does not declare them.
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
                    self.report(key);
                    return false;
                }
                let child = schema.and_then(|schema| schema.child(key));
                self.in_member(key, |pruning| {
                    pruning.value(value, child, is_embedded(child))
                });
                true
            }),
            Value::Array(items) => {
                let child = schema.and_then(|schema| schema.items.as_deref());
                for (index, item) in items.iter_mut().enumerate() {
                    self.in_item(index, |pruning| {
                        pruning.value(item, child, is_embedded(child))
                    });
                }
            }
            _ => {}
        }
    }

    /// Handles a value whose schema preserves unknown fields. Its unknown fields stay, and pruning
    /// resumes inside its declared fields.
    fn preserving(&mut self, value: &mut Value, schema: &Structural, embedded: bool) {
        match value {
            Value::Object(members) => {
                for (key, value) in members {
                    if embedded && META_FIELDS.contains(&key.as_str()) {
                        self.metadata(key, value);
                        continue;
                    }
                    if let Some(child) = schema.child(key) {
                        self.in_member(key, |pruning| {
                            pruning.value(value, Some(child), child.embedded)
                        });
                    }
                }
            }
            Value::Array(items) => {
                if let Some(child) = schema.items.as_deref() {
                    for (index, item) in items.iter_mut().enumerate() {
                        self.in_item(index, |pruning| {
                            pruning.preserving(item, child, child.embedded)
                        });
                    }
                }
            }
            _ => {}
        }
    }

    /// Prunes the metadata of an embedded object. The root object, whose path is empty, is skipped,
    /// because its metadata is decoded separately.
    fn metadata(&mut self, key: &str, value: &mut Value) {
        if key != "metadata" || self.path.is_empty() {
            return;
        }
        if let Value::Object(members) = value {
            members.retain(|name, _| {
                let known = OBJECT_META.split(' ').any(|known| known == name);
                if !known {
                    self.report(&format!("metadata.{name}"));
                }
                known
            });
        }
    }

    /// Calls `visit` with `key` appended to the current path.
    fn in_member(&mut self, key: &str, visit: impl FnOnce(&mut Self)) {
        let before = self.path.len();
        if before > 0 {
            self.path.push('.');
        }
        self.path.push_str(key);
        visit(self);
        self.path.truncate(before);
    }

    fn in_item(&mut self, index: usize, visit: impl FnOnce(&mut Self)) {
        let before = self.path.len();
        self.path.push_str(&format!("[{index}]"));
        visit(self);
        self.path.truncate(before);
    }

    fn report(&mut self, key: &str) {
        if self.unknown.len() < MAX_REPORTED {
            self.in_member(key, |pruning| pruning.unknown.push(pruning.path.clone()));
        }
    }
}

fn is_embedded(schema: Option<&Structural>) -> bool {
    schema.is_some_and(|schema| schema.embedded)
}
