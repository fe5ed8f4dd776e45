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
    let owners = translated_owners(parent, &singleton(path), REPLICAS, SCALE_VERSION);
    entries::put(scale, entries::encode(owners));
}

/// Copies the ownership of the replicas field from `scale` back to the workload `parent`. `path` is
/// the field's path in `parent`. A manager that owned the field in `parent` loses it only if that
/// manager has no entry left in `scale`.
pub fn to_parent(scale: &Value, path: &str, parent: &mut Value) {
    let api_version = parent["apiVersion"].as_str().unwrap_or_default();
    let mut new_owners = translated_owners(scale, &singleton(REPLICAS), path, api_version);
    let mut parent_entries = entries_of(parent);
    let replicas = singleton(path);
    let scale_entries = entries_of(scale);
    // Decide for each old owner of the field whether it keeps the field.
    for entry in parent_entries
        .iter_mut()
        .filter(|entry| owns(entry, &replicas))
    {
        // An earlier update of the subresource in another API version loses the field. An entry in
        // this request's version replaces it.
        let changes_version =
            !entry.is_apply && entry.subresource == "scale" && entry.api_version != api_version;
        if changes_version {
            entry.fields.subtract(&replicas);
            continue;
        }
        let is_same = |other: &Entry| {
            other.manager == entry.manager
                && other.is_apply == entry.is_apply
                && other.subresource == entry.subresource
        };
        match new_owners.iter().position(is_same) {
            // The manager still owns the field. It needs no second entry, only the new time.
            Some(index) => entry.time = new_owners.swap_remove(index).time,
            // The manager still has an entry in the Scale, so it keeps the field.
            None if scale_entries.iter().any(is_same) => {}
            None => entry.fields.subtract(&replicas),
        }
    }
    // The remaining managers did not own the field before.
    parent_entries.append(&mut new_owners);
    entries::put(parent, entries::encode(parent_entries));
}

/// Returns the entries of `object` that own `replicas`, rewritten to own only the field at `path`,
/// in `api_version`.
fn translated_owners(
    object: &Value,
    replicas: &FieldSet,
    path: &str,
    api_version: &str,
) -> Vec<Entry> {
    let mut owners = entries_of(object);
    owners.retain(|entry| owns(entry, replicas));
    for entry in &mut owners {
        entry.fields = singleton(path);
        api_version.clone_into(&mut entry.api_version);
    }
    owners
}

fn entries_of(object: &Value) -> Vec<Entry> {
    entries::decode(entries::of(object)).unwrap_or_default()
}

fn owns(entry: &Entry, field: &FieldSet) -> bool {
    !field.intersection(&entry.fields).is_empty()
}

/// The set that contains only the field at `path`.
fn singleton(path: &str) -> FieldSet {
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
