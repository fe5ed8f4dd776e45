//! Gives unused disk space back to the file system (ADR 56). The periodic `check_waste` decides
//! whether to shrink the journals or to defragment the sled database. `reclaim_some` then does that
//! work in small steps.
//!
//! The *journals* are the two files to which new Raft log records are first written. Records that
//! are needed for longer are copied to sled.

use std::io;
use std::os::unix::fs::MetadataExt as _;

use super::defragment::HEADROOM;
use super::policy::{Decision, Observed};
use super::{STEP_BYTES, SledBackend};
use crate::disk::disk_space::{DiskUsage, InUse};

/// A store is quiet if it writes fewer bytes than this to its log between two checks.
const MAX_QUIET_BYTES: usize = 2 << 20;

impl SledBackend {
    /// Starts reclaiming space if that is due, and returns the disk usage. `min_waste` is the
    /// number of unused bytes that are always tolerated.
    pub(super) fn check_waste(&mut self, in_use: InUse, min_waste: u64) -> DiskUsage {
        let is_quiet = self.log.take_written() < MAX_QUIET_BYTES;
        // Setting `journal_slack`, the unused bytes that a journal may keep, starts the shrinking.
        // Only a quiet store shrinks its journals. Under load a journal would soon be full again,
        // and growing a file costs more than overwriting it.
        self.journal_slack = is_quiet.then_some(2 * min_waste as usize);
        if self.defragmentation.is_some() {
            self.policy.still_running();
        // Do not defragment while `states` has a second set of objects. That is so while a Raft
        // snapshot is being installed, or while the objects that the snapshot replaced are being
        // removed. Also wait while `disposal` is deleting an old database.
        } else if self.states.len() == 1 && !self.disposal.is_running() {
            let seen = Observed {
                file: self.disk.length(),
                live: in_use.objects + in_use.log.saturating_sub(self.log.only_in_journals()),
                free: self.disk.free_bytes().unwrap_or(0),
                is_quiet,
            };
            match self.policy.check(seen, min_waste) {
                Decision::Wait => {}
                Decision::Start => self.begin_defragmentation(),
                Decision::NoSpace(needed) => tracing::warn!(
                    dir = %self.dir.display(),
                    "defragmenting the datastore needs {} MiB of free space: remove files from that disk or enlarge it",
                    needed >> 20
                ),
            }
        }
        // A running defragmentation writes a copy of the database, which takes space too.
        let copy = self.defragmentation.iter().map(|copy| &copy.disk.file);
        let files = self.log.files().chain(copy).chain([&self.disk.file]);
        let sizes = files.filter_map(|file| Some(file.metadata().ok()?.blocks() * 512));
        DiskUsage {
            allocated: sizes.sum(),
            in_use: in_use.objects + in_use.log,
            defragmentations: self.policy.completions,
        }
    }

    /// Does one step of shrinking the journals, or else of the defragmentation.
    pub(super) fn reclaim_some(&mut self) -> io::Result<()> {
        let Some(slack) = self.journal_slack else {
            return self.step_defragmentation();
        };
        // Shrinking may first move records to another file, which needs free space.
        let may_grow = self.disk.free_bytes().is_ok_and(|free| free >= HEADROOM);
        let Some(shrink) = self.log.next_shrink(slack, may_grow) else {
            self.journal_slack = None;
            return Ok(());
        };
        // A journal may drop a record only if the record was purged or copied to sled, and that
        // change is durable.
        self.sync()?;
        self.log.shrink(shrink, STEP_BYTES, &mut self.disk)?;
        // Truncating a file also frees its preallocated blocks, so the next write must check the
        // free space again.
        self.space_checked_at = None;
        Ok(())
    }
}
