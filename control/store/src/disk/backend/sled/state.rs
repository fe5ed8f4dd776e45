//! A *generation*: the sled tree that holds one full set of objects, and each object's layout.
//!
//! An object is split into pieces, and each piece is one *row* (key-value pair) of the tree. A
//! *row key* is derived from the object's key. In the *old layout* of earlier releases, it contains
//! the object's whole key. The *current layout* uses a hash instead if the object's key is long.
//! A *migration* converts an object to the current layout.

use std::collections::HashMap;
use std::io;

use caravel_api::Key;
use sled::IVec;

use super::disk::Disk;
use super::tree::Tree;
use super::{catch_panic, objects};

pub struct Generation {
    pub tree: Tree,
    /// The number of pieces of each object that has more than one.
    pub pieces: HashMap<Key, u32>,
    /// The first row key of each object that still has the old layout. These objects are not
    /// migrated when the database is opened, because the upgrade may be rolled back.
    pub unmigrated: HashMap<Key, IVec>,
}

impl Generation {
    pub fn new(tree: Tree) -> Self {
        Generation {
            tree,
            pieces: HashMap::new(),
            unmigrated: HashMap::new(),
        }
    }

    /// Migrates one object.
    pub fn migrate(&mut self, disk: &mut Disk, key: Key, old_row_key: &IVec) -> io::Result<()> {
        let pieces = catch_panic(|| objects::migrate(&mut self.tree, disk, old_row_key))?;
        self.pieces.insert(key, pieces);
        Ok(())
    }

    /// Prepares the write of an object, or its removal if `record` is `None`. Returns the row key
    /// of the object's first piece, and the content to store. `is_on_trial` means that an upgrade
    /// may still be rolled back.
    pub fn lay_out(
        &mut self,
        disk: &mut Disk,
        key: &Key,
        record: Option<Vec<u8>>,
        is_on_trial: bool,
    ) -> io::Result<(Vec<u8>, Option<Vec<u8>>)> {
        let current_row_key = objects::first_row(key);
        let unmigrated_row_key = self.unmigrated.remove(key);
        // Use the old layout, which the earlier release can read, if all of these hold: the upgrade
        // is on trial, the object's key is long, and the object is not in the current layout yet.
        if is_on_trial
            && let Some(old_row_key) = objects::old_row_key(key)
            && self.tree.get(&current_row_key)?.is_none()
        {
            if record.is_some() {
                self.unmigrated.insert(key.clone(), old_row_key[..].into());
            }
            return Ok((old_row_key, record));
        }
        // The caller overwrites or removes only the rows of the current layout. Migrate first, or
        // the old rows would stay, and a removed object would reappear at the next start.
        if let Some(unmigrated_row_key) = unmigrated_row_key {
            self.migrate(disk, key.clone(), &unmigrated_row_key)?;
        }
        // A hash does not reveal the object's key, so `content` puts a long key before the record.
        Ok((
            current_row_key,
            record.map(|record| objects::content(key, record)),
        ))
    }
}
