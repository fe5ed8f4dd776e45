//! Returns unused disk space to the file system (ADR 56). The storage backend does that in small
//! steps, and this module spaces them out so that commits are not delayed. `Writer` is the state of
//! the thread that writes to the disk.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::Writer;
use crate::disk::disk_space::InUse;

/// The shortest pause after a step. On a slow disk the pause is as long as the step, so commits
/// keep half of the disk's time.
const MIN_PAUSE: Duration = Duration::from_millis(2);

impl Writer {
    /// Starts reclaiming if more than `min_waste` bytes are unused, and tells the disk-full alarm
    /// the current usage. `in_use` estimates the bytes that the objects and the log need.
    pub(super) fn check_waste(&mut self, in_use: InUse, min_waste: u64) {
        // Deletions are written to the database with a delay. If the objects' total size has fallen
        // far below its peak, the pending changes are written now. Otherwise a defragmentation
        // would copy the deleted objects.
        if in_use.objects + min_waste / 2 < self.peak_objects {
            self.behind.make_all_due();
            self.peak_objects = 0;
        }
        self.peak_objects = self.peak_objects.max(in_use.objects);
        let usage = self.backend.reclaim(in_use, min_waste);
        if let Some(alarm) = &self.alarm {
            alarm.set_usage(usage);
        }
    }

    /// The time until the next step, if there is one.
    pub(super) fn reclaim_in(&self) -> Option<Duration> {
        let wait = || self.reclaim_at.saturating_duration_since(Instant::now());
        self.backend.is_reclaiming().then(wait)
    }

    pub(super) fn step_reclaim(&mut self) -> io::Result<()> {
        if self.reclaim_in() == Some(Duration::ZERO) {
            let begun = Instant::now();
            self.backend.step_reclaim()?;
            self.reclaim_at = Instant::now() + begun.elapsed().max(MIN_PAUSE);
        }
        Ok(())
    }
}
