//! Translates the ownership of the replicas field between a workload and its Scale subresource.
//!
//! A write to the subresource first calls [`to_subresource`]. Ownership is then tracked on the
//! Scale as on any other object, and [`to_parent`] copies the result back. Upstream:
//! `managedfields/scalehandler.go`.
//!
//! An [`Entry`] is one item of `managedFields`. For example, if `helm` owns a Deployment's replicas
//! and `kubectl scale` changes them, the entry of `helm` loses that field, and `kubectl` gets an
//! entry for the subresource `scale`.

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
    let owners = translated_owners(parent, &only_field(path), REPLICAS, SCALE_VERSION);
    entries::put(scale, entries::encode(owners));
}

/// Copies the ownership of the replicas field from `scale` back to the workload `parent`. `path` is
/// the field's path in `parent`.
pub fn to_parent(scale: &Value, path: &str, parent: &mut Value) {
    let api_version = parent["apiVersion"].as_str().unwrap_or_default();
    let mut owners_to_add = translated_owners(scale, &only_field(REPLICAS), path, api_version);
    let mut parent_entries = entries_of(parent);
    let replicas = only_field(path);
    let scale_entries = entries_of(scale);
    // Decide for each current owner in `parent` whether it keeps the field.
    for entry in parent_entries
        .iter_mut()
        .filter(|entry| owns(entry, &replicas))
    {
        // An entry that an earlier update of `/scale` recorded under another API version gives up
        // the field. If its manager is in `owners_to_add`, it gets a new entry below.
        let is_scale_update_of_other_version =
            !entry.is_apply && entry.subresource == "scale" && entry.api_version != api_version;
        if is_scale_update_of_other_version {
            entry.fields.subtract(&replicas);
            continue;
        }
        let is_same_manager = |other: &Entry| {
            other.manager == entry.manager
                && other.is_apply == entry.is_apply
                && other.subresource == entry.subresource
        };
        match owners_to_add.iter().position(is_same_manager) {
            // The manager still owns the field. It keeps this entry, and needs no second one.
            Some(index) => entry.time = owners_to_add.swap_remove(index).time,
            // The manager owns only other fields of the Scale. Upstream takes the replicas from a
            // manager only if it has no entry in the Scale at all, so this entry is left as it is.
            None if scale_entries.iter().any(is_same_manager) => {}
            // The write has removed the manager from the Scale.
            None => entry.fields.subtract(&replicas),
        }
    }
    // These owners in the Scale have not been matched with an entry of `parent`.
    parent_entries.append(&mut owners_to_add);
    entries::put(parent, entries::encode(parent_entries));
}

/// Returns the entries of `object` that own `source_field`, rewritten to own only the field at
/// `target_path`, in `api_version`.
fn translated_owners(
    object: &Value,
    source_field: &FieldSet,
    target_path: &str,
    api_version: &str,
) -> Vec<Entry> {
    let mut owners = entries_of(object);
    owners.retain(|entry| owns(entry, source_field));
    for entry in &mut owners {
        entry.fields = only_field(target_path);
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
fn only_field(path: &str) -> FieldSet {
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
