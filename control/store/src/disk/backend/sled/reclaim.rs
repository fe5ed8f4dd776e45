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
const MIB: u64 = 1 << 20;
/// The unit in which `stat` counts the blocks of a file.
const STAT_BLOCK_BYTES: u64 = 512;

impl SledBackend {
    /// Starts reclaiming space if that is due, and returns the disk usage. `min_waste` is the
    /// number of unused bytes that are always tolerated.
    pub(super) fn check_waste(&mut self, in_use: InUse, min_waste: u64) -> DiskUsage {
        let is_quiet = self.log.take_written() < MAX_QUIET_BYTES;
        // Only a quiet store shrinks its journals. Under load a journal would soon be full again,
        // and growing a file costs more than overwriting it.
        self.journal_slack = if is_quiet {
            // `reclaim_some` now shrinks each journal until it has at most this many unused bytes.
            Some(2 * min_waste as usize)
        } else {
            None
        };
        if self.defragmentation.is_some() {
            self.policy.still_running();
        } else if self.may_begin_defragmentation() {
            self.defragment_if_due(in_use, min_waste, is_quiet);
        }
        DiskUsage {
            allocated: self.bytes_allocated_to_files(),
            in_use: in_use.objects + in_use.log,
            defragmentations: self.policy.completions,
        }
    }

    fn may_begin_defragmentation(&self) -> bool {
        // There is a second set of objects while a Raft snapshot is being installed, and until the
        // objects that it replaced have been removed.
        let has_one_set_of_objects = self.generations.len() == 1;
        let is_deleting_old_database = self.disposal.is_running();
        has_one_set_of_objects && !is_deleting_old_database
    }

    fn defragment_if_due(&mut self, in_use: InUse, min_waste: u64, is_quiet: bool) {
        let log_in_database = in_use.log.saturating_sub(self.log.only_in_journals());
        let observed = Observed {
            file: self.disk.length(),
            live: in_use.objects + log_in_database,
            free: self.disk.free_bytes().unwrap_or(0),
            is_quiet,
        };
        match self.policy.check(observed, min_waste) {
            Decision::Wait => {}
            Decision::Start => self.begin_defragmentation(),
            Decision::NoSpace(needed_bytes) => tracing::warn!(
                dir = %self.dir.display(),
                "defragmenting the datastore needs {} MiB of free space: remove files from that disk or enlarge it",
                needed_bytes / MIB
            ),
        }
    }

    /// The disk space of the journals, the database, and the copy of the database that a running
    /// defragmentation writes.
    fn bytes_allocated_to_files(&self) -> u64 {
        let copy = self
            .defragmentation
            .iter()
            .map(|running| &running.disk.file);
        let mut bytes = 0;
        for file in self.log.files().chain(copy).chain([&self.disk.file]) {
            if let Ok(metadata) = file.metadata() {
                bytes += metadata.blocks() * STAT_BLOCK_BYTES;
            }
        }
        bytes
    }

    /// Does one step of shrinking the journals, or else of the defragmentation.
    pub(super) fn reclaim_some(&mut self) -> io::Result<()> {
        let Some(slack) = self.journal_slack else {
            return self.step_defragmentation();
        };
        // Shrinking may first move records to another file, which needs free space.
        let may_grow = self.disk.free_bytes().is_ok_and(|free| free >= HEADROOM);
        let Some(shrink) = self.log.next_shrink(slack, may_grow) else {
            // The shrinking is over.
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
