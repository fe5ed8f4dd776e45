//! One generation of objects in sled: its tree, and what is known of each object's rows.

use std::collections::HashMap;
use std::io;

use caravel_api::Key;
use sled::IVec;

use super::disk::Disk;
use super::tree::Tree;
use super::{caught, objects};

pub struct State {
    pub tree: Tree,
    /// Objects that have more than one piece, and how many.
    pub pieces: HashMap<Key, u32>,
    /// The first rows of objects whose long keys are still in their rows. An upgrade that is rolled back needs them there.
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

    pub fn migrate(&mut self, disk: &mut Disk, key: Key, old_row: &IVec) -> io::Result<()> {
        let pieces = caught(|| objects::migrate(&mut self.tree, disk, old_row))?;
        self.pieces.insert(key, pieces);
        Ok(())
    }

    /// Returns the first row and the content with which an object is written, or removed if `record` is `None`. During an upgrade's
    /// trial, a long key keeps the layout that the earlier release can read.
    pub fn lay_out(
        &mut self,
        disk: &mut Disk,
        key: &Key,
        record: Option<Vec<u8>>,
        is_on_trial: bool,
    ) -> io::Result<(Vec<u8>, Option<Vec<u8>>)> {
        let row = objects::first_row(key);
        let old_row = self.unmigrated.remove(key);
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
