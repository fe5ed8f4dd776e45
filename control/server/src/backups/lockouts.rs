//! Decides what a restore takes from the datastore that it replaces, so that it does not admit
//! anybody who has been locked out since the snapshot. Does no I/O.
//!
//! A restored object keeps its revision, and later clusters have higher ones (ADR 75). Of two
//! versions of a record, the one with the higher revision is therefore the newer.

use crate::authority;
use crate::quorum::join::secret_records;
use caravel_api::{Key, KeyRange, Kind as _};
use caravel_auth::join::{self, SECRET_NAMESPACE};
use caravel_auth::{bootstrap_token, revocation};
use caravel_store::Entry;
use k8s_openapi::api::core::v1::{Namespace, Node, Secret};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The objects of a datastore or a snapshot that are in [`ranges`].
pub(super) type Objects = BTreeMap<Key, Arc<Entry>>;

#[derive(Default)]
pub(super) struct Lockouts {
    /// The objects that replace the snapshot's. `None` leaves an object out.
    pub overrides: BTreeMap<Key, Option<Arc<Entry>>>,
    /// Describes the overrides for the user.
    pub descriptions: Vec<String>,
}

/// The object whose UID identifies a cluster across restores.
fn kube_system() -> Key {
    Namespace::resource_type().key("", "kube-system")
}

/// The credentials with which a machine could join.
fn credentials() -> [KeyRange; 3] {
    let secrets = |name: String| {
        let prefix = Secret::resource_type().key(SECRET_NAMESPACE, &name);
        KeyRange::prefix(prefix.as_str())
    };
    [
        secrets(join::secret_name("")),
        secrets(bootstrap_token::secret_name("")),
        KeyRange::prefix(secret_records::PREFIX),
    ]
}

pub(super) fn ranges() -> Vec<KeyRange> {
    let mut ranges = vec![
        KeyRange::one(&kube_system()),
        KeyRange::one(&Key::from(authority::KEY)),
        KeyRange::prefix(revocation::PREFIX),
        KeyRange::prefix(Node::resource_type().key("", "").as_str()),
    ];
    ranges.extend(credentials());
    ranges
}

/// Compares the `snapshot` with the `replaced` datastore. Returns `None` if they are of different
/// clusters. `is_replaced_later` says whether the datastore has the higher revision.
pub(super) fn since(
    snapshot: &Objects,
    replaced: &Objects,
    is_replaced_later: bool,
) -> Option<Lockouts> {
    let namespace = kube_system();
    if snapshot.get(&namespace)?.meta.uid != replaced.get(&namespace)?.meta.uid {
        return None;
    }
    let mut found = Lockouts::default();
    if !is_replaced_later {
        return Some(found);
    }
    for (key, entry) in replaced {
        if snapshot
            .get(key)
            .is_some_and(|saved| saved.revision >= entry.revision)
        {
            continue;
        }
        let description = if let Some(node) = key.as_str().strip_prefix(revocation::PREFIX) {
            // The Node stays if another machine has joined under this name since then.
            let node_key = Node::resource_type().key("", node);
            if !replaced.contains_key(&node_key) {
                found.overrides.insert(node_key, None);
            }
            format!("the revocation of {node}")
        } else if key.as_str() == authority::KEY {
            "the CA and the key that signs tokens".to_owned()
        } else {
            continue;
        };
        found.overrides.insert(key.clone(), Some(entry.clone()));
        found.descriptions.push(description);
    }
    let credentials = credentials();
    let is_deleted = |key: &&Key| {
        credentials.iter().any(|range| range.contains(key)) && !replaced.contains_key(*key)
    };
    let deleted = Vec::from_iter(snapshot.keys().filter(is_deleted));
    if !deleted.is_empty() {
        let description = format!("the deletion of {} join tokens", deleted.len());
        found.descriptions.push(description);
    }
    found
        .overrides
        .extend(deleted.into_iter().map(|key| (key.clone(), None)));
    Some(found)
}
