//! The sled tree that holds one full set of objects, and the layout of each object in that tree.
//!
//! An object is split into pieces, and each piece is one *row* (key-value pair) of the tree.
//!
//! Earlier releases put the object's whole key into each row's key. The current layout uses a hash
//! instead if the object's key is long. A *migration* converts an object to the current layout.

use std::collections::HashMap;
use std::io;

use caravel_api::Key;
use sled::IVec;

use super::disk::Disk;
use super::tree::Tree;
use super::{catch_panic, objects};

pub struct State {
    pub tree: Tree,
    /// The number of pieces of each object that has more than one.
    pub pieces: HashMap<Key, u32>,
    /// The key of the first row of each object that still has the old layout. These objects are not
    /// migrated when the database is opened, because the upgrade may be rolled back.
    pub unmigrated: HashMap<Key, IVec>,
}

impl State {
    pub fn new(tree: Tree) -> Self {
        State {
            tree,
            pieces: HashMap::new(),
            unmigrated: HashMap::new(),
        }
    }

    /// Migrates one object.
    pub fn migrate(&mut self, disk: &mut Disk, key: Key, old_row: &IVec) -> io::Result<()> {
        let pieces = catch_panic(|| objects::migrate(&mut self.tree, disk, old_row))?;
        self.pieces.insert(key, pieces);
        Ok(())
    }

    /// Prepares the write of an object, or its removal if `record` is `None`. Returns the key of
    /// the object's first row, and the content to store. While an upgrade may be rolled back
    /// (`is_on_trial`), a long key keeps the layout that the earlier release can read.
    pub fn lay_out(
        &mut self,
        disk: &mut Disk,
        key: &Key,
        record: Option<Vec<u8>>,
        is_on_trial: bool,
    ) -> io::Result<(Vec<u8>, Option<Vec<u8>>)> {
        let row = objects::first_row(key);
        let old_row = self.unmigrated.remove(key);
        // `objects::old_row` returns `None` for a short key. An object that already has the current
        // layout keeps it.
        if is_on_trial
            && let Some(old_row) = objects::old_row(key)
            && self.tree.get(&row)?.is_none()
        {
            if record.is_some() {
                self.unmigrated.insert(key.clone(), old_row[..].into());
            }
            return Ok((old_row, record));
        }
        if let Some(old_row) = old_row {
            self.migrate(disk, key.clone(), &old_row)?;
        }
        Ok((row, record.map(|record| objects::content(key, record))))
    }
}
