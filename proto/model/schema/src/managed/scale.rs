//! Translates the ownership of the replicas field between a workload and its Scale subresource.
//!
//! A write to the subresource first calls [`to_subresource`]. Ownership is then tracked on the
//! Scale as on any other object, and [`to_parent`] copies the result back. Upstream:
//! `managedfields/scalehandler.go`.
//!
//! An [`Entry`] is one item of `managedFields`.

use serde_json::Value;

use super::entries::{self, Entry};
use super::set::FieldSet;
use super::set::field_key;

const SCALE_VERSION: &str = "autoscaling/v1";
/// The path of the replicas in a Scale and in every built-in workload. A CRD can specify another
/// path.
pub const REPLICAS: &str = ".spec.replicas";

/// Copies the ownership of the replicas field from the workload `parent` to `scale`. `path` is the
/// field's path in `parent`.
pub fn to_subresource(parent: &Value, path: &str, scale: &mut Value) {
    let owners = owners(parent, &field(path), REPLICAS, SCALE_VERSION);
    entries::put(scale, entries::encode(owners));
}

/// Copies the ownership of the replicas field from `scale` back to the workload `parent`. `path` is
/// the field's path in `parent`. A manager that owned the field in `parent` loses it only if that
/// manager has no entry left in `scale`.
pub fn to_parent(scale: &Value, path: &str, parent: &mut Value) {
    let api_version = parent["apiVersion"].as_str().unwrap_or_default();
    let mut owners = owners(scale, &field(REPLICAS), path, api_version);
    let (mut all, replicas) = (managers(parent), field(path));
    let scale_managers = managers(scale);
    for entry in all.iter_mut().filter(|entry| owns(entry, &replicas)) {
        // An entry that records an earlier update of the subresource in another API version matches
        // no owner. That entry therefore loses the field, and is replaced by an entry in this
        // request's version.
        let changes_version =
            !entry.is_apply && entry.subresource == "scale" && entry.api_version != api_version;
        let is_same = |owner: &Entry| {
            !changes_version
                && (&owner.manager, owner.is_apply, &owner.subresource)
                    == (&entry.manager, entry.is_apply, &entry.subresource)
        };
        match owners.iter().position(is_same) {
            Some(index) => entry.time = owners.swap_remove(index).time,
            None if scale_managers.iter().any(is_same) => {}
            None => entry.fields.subtract(&replicas),
        }
    }
    all.append(&mut owners);
    entries::put(parent, entries::encode(all));
}

/// The managers of `object` that own `replicas`. Their entries are rewritten to own only the field
/// at `path`, in `api_version`.
fn owners(object: &Value, replicas: &FieldSet, path: &str, api_version: &str) -> Vec<Entry> {
    let mut owners = managers(object);
    owners.retain(|entry| owns(entry, replicas));
    for entry in &mut owners {
        entry.fields = field(path);
        api_version.clone_into(&mut entry.api_version);
    }
    owners
}

fn managers(object: &Value) -> Vec<Entry> {
    entries::decode(entries::of(object)).unwrap_or_default()
}

fn owns(entry: &Entry, field: &FieldSet) -> bool {
    !field.intersection(&entry.fields).is_empty()
}

/// The set that contains only the field at `path`.
fn field(path: &str) -> FieldSet {
    let leaf = FieldSet {
        is_member: true,
        ..FieldSet::default()
    };
    let names = path.trim_start_matches('.').rsplit('.');
    names.fold(leaf, |child, name| {
        let mut parent = FieldSet::default();
        parent.put(field_key(name), child);
        parent
    })
}
