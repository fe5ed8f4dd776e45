//! Translates ownership between a workload and its Scale, which has the replicas at `.spec.replicas`.
//!
//! A write to the subresource is tracked on the Scale like any other, between these two steps. Upstream: `managedfields/scalehandler.go`.

use serde_json::Value;

use super::entries::{self, Entry};
use super::set::Set;
use super::set::field_key;

const SCALE_VERSION: &str = "autoscaling/v1";
/// Where a Scale and every built-in workload have their replicas.
pub const REPLICAS: &str = ".spec.replicas";

/// Gives `scale` the managers of `parent` that own the field at `path`.
pub fn to_subresource(parent: &Value, path: &str, scale: &mut Value) {
    let owners = owners(parent, &field(path), REPLICAS, SCALE_VERSION);
    entries::put(scale, entries::encode(owners));
}

/// Makes the managers that own the replicas of `scale` own the field at `path` in `parent`. An earlier owner loses it only if it owns
/// nothing in `scale`.
pub fn to_parent(scale: &Value, path: &str, parent: &mut Value) {
    let api_version = parent["apiVersion"].as_str().unwrap_or_default();
    let mut owners = owners(scale, &field(REPLICAS), path, api_version);
    let (mut all, replicas) = (managers(parent), field(path));
    let remaining = managers(scale);
    for entry in all.iter_mut().filter(|entry| owns(entry, &replicas)) {
        // Earlier updates of the scale move to the version of this request.
        let moves =
            !entry.apply && entry.subresource == "scale" && entry.api_version != api_version;
        let is_same = |owner: &Entry| {
            !moves
                && (&owner.manager, owner.apply, &owner.subresource)
                    == (&entry.manager, entry.apply, &entry.subresource)
        };
        match owners.iter().position(is_same) {
            Some(index) => entry.time = owners.swap_remove(index).time,
            None if remaining.iter().any(is_same) => {}
            None => entry.fields.subtract(&replicas),
        }
    }
    all.append(&mut owners);
    entries::put(parent, entries::encode(all));
}

/// The managers of `object` that own `replicas`, as owners of only the field at `path`.
fn owners(object: &Value, replicas: &Set, path: &str, api_version: &str) -> Vec<Entry> {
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

fn owns(entry: &Entry, field: &Set) -> bool {
    !field.intersection(&entry.fields).is_empty()
}

fn field(path: &str) -> Set {
    let leaf = Set {
        member: true,
        ..Set::default()
    };
    let names = path.trim_start_matches('.').rsplit('.');
    names.fold(leaf, |child, name| {
        let mut parent = Set::default();
        parent.put(field_key(name), child);
        parent
    })
}
