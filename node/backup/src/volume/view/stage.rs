//! Records a frozen image of a volume for a backup, while the pods are paused. One walk of the
//! directory tree puts every file's metadata into an [`Index`], and copies the changed files into a
//! temporary file, the [`Spool`].
//!
//! Nothing may write during the walk, or the image would be inconsistent. [`stage`] detects a write
//! by the file's change time (ctime), and then fails.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use caravel_tree::Entry;
use rustix::fs::{AtFlags, FileType, Statx, StatxFlags, statx};

use super::index::time;
use super::{Index, Spool, ViewError, check_unchanged, open_unchanged, scan_and_index};
use crate::context::Control;
use crate::error::{JobError, io};
use crate::volume::scan::{Scan, touch_entry};

/// The copy rate is extrapolated only after at least this much copying.
const MIN_COPY_TIME: Duration = Duration::from_secs(1);

/// The files to copy.
pub(crate) struct Selection<'a> {
    /// Files that were changed at or after this time, in Unix seconds.
    pub since: i64,
    /// Whether restic's previous snapshot may have read the changed files in the middle of a write.
    /// If so, restic must read them again.
    pub may_be_torn: bool,
    /// Files that pods have mapped for writing, by inode number.
    pub mapped: &'a BTreeSet<u64>,
}

/// Records the volume's current state, and fails if anything writes to the volume meanwhile. `top`
/// is the volume's root, `control` can cancel the job, and `earlier` is the index of an earlier
/// walk. `budget` limits the time for copying.
pub(crate) fn stage(
    top: &Path,
    control: &Control,
    earlier: &Index,
    selection: &Selection<'_>,
    spool: &mut Spool,
    budget: Duration,
) -> Result<(Scan, Index), JobError> {
    let started = Instant::now();
    let (_, expected_bytes) = earlier.changes_since(selection.since);
    let (mut copied, mut copy_time) = (0, Duration::ZERO);
    // Every change to a file from now on gets a ctime that is greater than `barrier`.
    let barrier = spool.ctime_barrier()?;
    // The closure is called for each file. If it copies the file, it returns the file's metadata.
    let walked = scan_and_index(top, control, Some(earlier), |entry| {
        let (inode, ctime) = (entry.stat.stx_ino, time(entry.stat.stx_ctime));
        // Another hard link to this file has already been copied.
        if spool.find(inode).is_some() {
            return Ok(None);
        }
        // Fail if the file was written during the pause. A ctime that the earlier index already has
        // is not such a write: it is only later because the clock was set back.
        if ctime > barrier && earlier.record(inode).map(|record| record.ctime) != Some(ctime) {
            return Err(JobError::Changed);
        }
        let is_mapped = selection.mapped.contains(&inode);
        let (ctime_seconds, _) = ctime;
        let is_selected = is_mapped || ctime_seconds >= selection.since;
        if entry.file_type() != FileType::RegularFile || !is_selected {
            return Ok(None);
        }
        // Give up during the copy if the time will not suffice.
        let mut chunk_started = Instant::now();
        let after_chunk = |bytes| {
            copied += bytes;
            copy_time += std::mem::replace(&mut chunk_started, Instant::now()).elapsed();
            control.check_cancelled()?;
            if started.elapsed() > budget || will_exceed(budget, copy_time, copied, expected_bytes)
            {
                return Err(ViewError::Time.into());
            }
            Ok(())
        };
        copy(
            entry,
            is_mapped || selection.may_be_torn,
            spool,
            after_chunk,
        )
        .map(Some)
    })?;
    // Wait for the clock to advance, so that the pods' next writes get a later ctime than the files
    // whose ctime `copy` has updated.
    spool.ctime_barrier()?;
    Ok((walked.scan, walked.index?))
}

/// Copies a file into the spool, and returns the metadata that matches the copy. With
/// `updates_ctime`, the file's ctime is updated first, so that restic reads the file again.
fn copy(
    entry: &Entry<'_>,
    updates_ctime: bool,
    spool: &mut Spool,
    after_chunk: impl FnMut(u64) -> Result<(), JobError>,
) -> Result<Statx, JobError> {
    let inode = entry.stat.stx_ino;
    let file = open_unchanged(entry.parent, entry.name, inode, time(entry.stat.stx_ctime));
    let file = file.map_err(ViewError::Copy)?;
    let mut stat = *entry.stat;
    if updates_ctime {
        touch_entry(entry).map_err(io("mark a file as changed"))?;
        let touched = statx(&file, c"", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS);
        stat = touched.map_err(io("read the volume"))?;
    }
    spool.add(&file, inode, stat.stx_size, after_chunk)?;
    check_unchanged(&file, inode, time(stat.stx_ctime)).map_err(|_| JobError::Changed)?;
    Ok(stat)
}

/// Whether the copies will take longer than `budget` at their rate so far. `elapsed` is the time
/// spent on copying, without the time for walking the tree.
///
/// For example, 10 of 100 bytes in 3 s project to 30 s, which exceeds a budget of 20 s. The rate is
/// trusted only after a tenth of the budget, and after at least `MIN_COPY_TIME`.
pub(super) fn will_exceed(
    budget: Duration,
    elapsed: Duration,
    copied: u64,
    expected_bytes: u64,
) -> bool {
    let projected = elapsed.as_secs_f64() * expected_bytes as f64 / copied.max(1) as f64;
    elapsed >= MIN_COPY_TIME.max(budget / 10) && projected > budget.as_secs_f64()
}
