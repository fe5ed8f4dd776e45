//! Saves memory: a new entry (stored object) shares its key and its parsed metadata with existing
//! entries, where these values are equal.
//!
//! The pods of a workload have the same labels and owners. They also have a common name prefix, and
//! so are neighbours in key order. Comparing with the neighbours is therefore enough, and no table
//! of shared values is needed.

use std::sync::Arc;

use crate::objects::entry::{Entry, Objects};

/// Shares what `entry` has in common with its previous version among `objects`, or else with its
/// two neighbours.
pub(super) fn share(entry: &mut Entry, objects: &Objects) {
    // `get_prev` returns the entry with the same key if there is one, and otherwise the preceding
    // entry.
    if let Some((key, before)) = objects.get_prev(&entry.key) {
        if *key == entry.key {
            entry.key = key.clone();
        }
        if share_with(entry, before) {
            return;
        }
    }
    if let Some((_, after)) = objects.get_next(&entry.key) {
        share_with(entry, after);
    }
}

/// Makes `entry` use the parts of `other`'s metadata that are equal. Returns whether both the
/// labels and the owners are now shared.
fn share_with(entry: &mut Entry, other: &Entry) -> bool {
    if entry.meta == other.meta {
        entry.meta = other.meta.clone();
        return true;
    }
    let same_labels = entry.meta.labels == other.meta.labels;
    if same_labels {
        Arc::make_mut(&mut entry.meta).labels = other.meta.labels.clone();
    }
    let same_owners = entry.meta.owners == other.meta.owners;
    if same_owners {
        Arc::make_mut(&mut entry.meta).owners = other.meta.owners.clone();
    }
    same_labels && same_owners
}
