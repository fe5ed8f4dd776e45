//! Fills a new, empty store with the objects of a backup, one batch at a time.

use std::io;
use std::sync::Arc;

use super::Writer;
use crate::disk::record::{self, Applied};
use crate::objects::entry::Entry;

impl Writer {
    pub fn restore_objects(&mut self, objects: &[Arc<Entry>]) -> io::Result<()> {
        let op = |entry: &Arc<Entry>| (entry.key.clone(), Some(self.encrypt_object(entry)));
        let ops = objects.iter().map(op).collect();
        self.backend.write_objects(self.generation, ops, None)
    }

    /// Marks the objects as complete, by writing the log position that they correspond to.
    pub fn restore_applied(&mut self, applied: &Applied) -> io::Result<()> {
        let record = record::applied(applied);
        let encrypted = self.encryptor.encrypt("applied", b"", &record);
        self.backend
            .write_objects(self.generation, Vec::new(), Some(&encrypted))?;
        self.flush()?;
        self.replace_behind(applied.log_id)
    }
}
