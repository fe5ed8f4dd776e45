//! The *inventory* of a manifest file is a record in the datastore. It lists the file's objects,
//! and says which version of the file is *in force*, that is, applied to the cluster (ADR 30).
//!
//! Each server has its own copy of the file in its `manifests` directory, and applies that copy
//! only while it is the version in force. For example, with the servers s1 and s2:
//!
//! ```text
//! s1 and s2 have version A    A is in force
//! s1's copy is edited to B    B is in force, and A is superseded
//! s2 restarts with A          B stays in force, so s2 applies nothing
//! ```

use super::parse::Reference;
use anyhow::{Context as _, Result};
use caravel_api::{Encoded, Key, KeyRange};
use caravel_peers::roster::Member;
use caravel_store::{Change, CommitError, Expect, Snapshot, Store, Txn};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// This prefix belongs to no API resource, so no API request can read the inventories.
const PREFIX: &str = "/registry/caravel/manifests/";
/// How many times an update is tried. Servers that start together conflict on the same records.
const ATTEMPTS: usize = 8;
const MAX_SUPERSEDED: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Inventory {
    /// The file's path, relative to the manifests directory.
    pub path: String,
    /// The checksum of the copy in force.
    pub checksum: String,
    /// Checksums that were in force before, newest first.
    pub superseded: Vec<String>,
    /// The checksum of each server's copy, by server name.
    pub servers: BTreeMap<String, String>,
    pub objects: BTreeSet<Reference>,
    /// The objects that were removed from the file, and are not deleted yet.
    pub removed: BTreeSet<Reference>,
}

impl Inventory {
    /// Records a server's copy of the file, and decides whether that copy is put in force. A
    /// restart, a retry or a new server with an old copy must not undo a newer version.
    ///
    /// Objects that the copy no longer contains are deleted only if it was edited.
    pub(super) fn offer(&mut self, server: &str, checksum: &str, objects: &BTreeSet<Reference>) {
        let previous = self.servers.insert(server.into(), checksum.into());
        let is_edited = previous.as_ref().is_some_and(|known| known != checksum);
        // This is the server's first copy, and it is not one of the superseded versions.
        let is_new = previous.is_none() && !self.superseded.iter().any(|known| known == checksum);
        // No server has the version in force any more, for example because its server has left.
        let is_orphaned = !self.servers.values().any(|known| *known == self.checksum);
        let takes_over = is_edited || is_new || is_orphaned;
        if self.checksum == checksum || !takes_over {
            return;
        }
        let replaced = std::mem::replace(&mut self.checksum, checksum.into());
        self.superseded.insert(0, replaced);
        // The replaced checksum is empty if the inventory is new.
        self.superseded
            .retain(|known| !known.is_empty() && known != checksum);
        self.superseded.truncate(MAX_SUPERSEDED);
        if is_edited {
            // Mark all earlier objects as removed. Those that the copy still has are unmarked next.
            self.removed.append(&mut self.objects);
        }
        self.removed.retain(|object| !objects.contains(object));
        self.objects.clone_from(objects);
    }

    /// Forgets the copies of servers that left the cluster.
    pub(super) fn keep_members(&mut self, members: &[Member]) {
        self.servers
            .retain(|name, _| members.iter().any(|member| member.name == *name));
    }
}

/// Finds the files that define the same object as another file. Maps the path of each to one such
/// object and the path of the other file.
pub(super) fn duplicates(all: &[Inventory]) -> BTreeMap<&str, (&Reference, &str)> {
    let mut first_file_of = BTreeMap::new();
    let mut conflicts = BTreeMap::new();
    for inventory in all {
        let path = inventory.path.as_str();
        for object in &inventory.objects {
            let id = (
                object.group(),
                &object.kind,
                &object.namespace,
                &object.name,
            );
            let other = *first_file_of.entry(id).or_insert(path);
            if other != path {
                conflicts.insert(path, (object, other));
                conflicts.insert(other, (object, path));
            }
        }
    }
    conflicts
}

pub(super) fn checksum(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn key(path: &str) -> Key {
    Key::from(format!("{PREFIX}{}", checksum(path.as_bytes())))
}

pub(super) fn all(snapshot: &Snapshot) -> Result<Vec<Inventory>> {
    let entries = snapshot.list(&KeyRange::prefix(PREFIX));
    entries.map(|entry| decode(&entry.json)).collect()
}

fn decode(json: &[u8]) -> Result<Inventory> {
    serde_json::from_slice(json).context("decode the inventory of a manifest")
}

/// Whether this content of the file is still in force.
pub(super) async fn is_in_force(store: &Store, path: &str, checksum: &str) -> Result<bool> {
    #[derive(Deserialize)]
    struct Head {
        checksum: String,
    }
    let Some(entry) = store.fresh_snapshot().await?.entry(&key(path)) else {
        return Ok(false);
    };
    Ok(serde_json::from_slice::<Head>(&entry.json)?.checksum == checksum)
}

/// Edits a file's inventory atomically. The inventory is deleted if no server has a copy any more.
pub(super) async fn update(
    store: &Store,
    path: &str,
    edit: impl Fn(&mut Inventory),
) -> Result<Inventory> {
    for _ in 0..ATTEMPTS {
        let key = key(path);
        let entry = store.fresh_snapshot().await?.entry(&key);
        let expect = entry.as_ref().map(|entry| entry.revision);
        let expect = expect.map_or(Expect::Absent, Expect::At);
        let before = entry.map(|entry| decode(&entry.json)).transpose()?;
        let mut after = before.clone().unwrap_or_default();
        path.clone_into(&mut after.path);
        edit(&mut after);
        let is_unchanged = match &before {
            Some(before) => *before == after && !after.servers.is_empty(),
            // An inventory without servers is not created.
            None => after.servers.is_empty(),
        };
        if is_unchanged {
            return Ok(after);
        }
        let change = if after.servers.is_empty() {
            Change::Delete { key, expect }
        } else {
            let mut record = serde_json::to_value(&after)?;
            record["metadata"] = json!({"name": checksum(path.as_bytes())});
            let object = Encoded::new(record.to_string())?;
            Change::Put {
                key,
                expect,
                object,
            }
        };
        match store.commit(Txn::new().with(change)).await {
            Ok(_) => return Ok(after),
            Err(CommitError::Conflict(..)) => {}
            Err(error) => return Err(error).context("store the file's inventory"),
        }
    }
    anyhow::bail!("other servers keep changing the file's inventory")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects(names: &str) -> BTreeSet<Reference> {
        let object = |name: char| Reference {
            api_version: "v1".into(),
            kind: "ConfigMap".into(),
            namespace: "default".into(),
            name: name.into(),
        };
        names.chars().map(object).collect()
    }

    #[test]
    fn the_copy_that_changed_last_is_in_force() {
        let mut inventory = Inventory::default();
        // In each step, a server offers its copy. Each letter of `content` is one object, and the
        // whole text also serves as the checksum. The last two columns are the content that is then
        // in force, and the objects that await deletion.
        for (server, content, in_force, removed) in [
            ("one", "ab", "ab", ""),
            ("two", "ab", "ab", ""),
            // An edit takes over, and the other server's unchanged copy does not undo it.
            ("one", "bc", "bc", "a"),
            ("two", "ab", "bc", "a"),
            ("one", "bc", "bc", "a"),
            ("two", "a", "a", "bc"),
            ("one", "bc", "a", "bc"),
            // A new server takes over only with content that was never in force, and that removes
            // no further object.
            ("replacement", "ab", "a", "bc"),
            ("newcomer", "d", "d", "bc"),
        ] {
            inventory.offer(server, content, &objects(content));
            assert_eq!(inventory.checksum, in_force);
            assert_eq!(inventory.objects, objects(in_force));
            assert_eq!(inventory.removed, objects(removed));
        }
        // Once no server has the content in force, even an unchanged copy takes over.
        inventory.servers.remove("newcomer");
        inventory.offer("one", "bc", &objects("bc"));
        assert_eq!(inventory.checksum, "bc");
        assert_eq!(inventory.removed, objects(""));
    }

    #[test]
    fn an_inventory_in_the_stored_format_is_decoded() {
        let stored = include_bytes!("../../../../../tests/upgrade/manifests/inventory.json");
        let inventory = decode(stored).unwrap();
        assert_eq!(inventory.servers["server-1"], inventory.checksum);
        assert_eq!(inventory.objects, objects("a"));
        assert_eq!(inventory.removed, objects("b"));
    }
}
