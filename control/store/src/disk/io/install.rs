//! Writes a received Raft snapshot to disk in small steps. Its objects go into a new *generation*,
//! a full set of objects beside the current one, and the store then switches to the new
//! generation atomically. The [`Writer`] performs the store's disk writes.

use std::io;
use std::sync::Arc;

use caravel_api::Key;

use super::{Ack, Reply, STEP_RECORDS, Writer};
use crate::disk::backend::ObjectWrite;
use crate::disk::record::{self, Applied, names};
use crate::objects::state::State;

/// The bytes of objects that one step writes.
const STEP_BYTES: usize = 64 << 10;

/// An installation of a snapshot that is in progress.
pub(super) struct Install {
    /// The snapshot's objects.
    pub state: Arc<State>,
    pub generation: u64,
    /// The last key written.
    pub after: Option<Key>,
    /// The log position of the snapshot.
    pub applied: Applied,
    pub reply: Reply<()>,
}

impl Writer {
    /// Writes the next batch of at most `STEP_RECORDS` objects. If none are left, completes the
    /// installation.
    pub(super) fn step_install(&mut self) -> io::Result<()> {
        let Some(mut install) = self.install.take() else {
            return Ok(());
        };
        let mut ops: Vec<ObjectWrite> = Vec::new();
        let mut bytes = 0;
        let mut last = None;
        for entry in install.state.entries_after(install.after.as_ref()) {
            if ops.len() >= STEP_RECORDS || bytes >= STEP_BYTES {
                break;
            }
            bytes += entry.json.len();
            ops.push((entry.key.clone(), Some(self.encrypt_object(entry))));
            last = Some(entry.key.clone());
        }
        if last.is_some() {
            self.backend.write_objects(install.generation, ops, None)?;
            install.after = last;
            self.install = Some(install);
            return Ok(());
        }
        // All objects are written. Store the snapshot's log position with them, and then switch to
        // the new generation by writing its number, which is atomic.
        let applied = self
            .encryptor
            .encrypt("applied", b"", &record::applied(&install.applied));
        self.backend
            .write_objects(install.generation, Vec::new(), Some(&applied))?;
        self.flush()?;
        self.put_meta(names::GENERATION, &record::number(install.generation))?;
        self.flush()?;
        // The old generation is deleted later.
        self.obsolete_generations
            .push(std::mem::replace(&mut self.generation, install.generation));
        // The disk is now complete up to the snapshot, so drop the delayed (write-behind) writes.
        self.replace_behind(install.applied.log_id)?;
        // Restart any running re-encryption: the key may have changed during the installation.
        self.reencrypt_from_start();
        Ack::Reply(install.reply).send(Ok(()));
        Ok(())
    }
}
