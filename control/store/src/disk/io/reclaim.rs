//! Returns unused disk space to the file system (ADR 56). The storage backend does that in small
//! steps, and this module spaces them out so that commits are not delayed.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use super::Writer;
use crate::disk::disk_space::InUse;

/// The shortest pause after a step. On a slow disk it is as long as the step, so commits keep half of the disk's time.
const PACE: Duration = Duration::from_millis(2);

impl Writer {
    pub(super) fn check_waste(&mut self, in_use: InUse, min_waste: u64) {
        // Deletions are written to the database with a delay. If many objects were deleted, write
        // the pending changes now, or a defragmentation would copy those objects.
        if in_use.objects + min_waste / 2 < self.peak_objects {
            self.behind.hurry();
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
            self.reclaim_at = Instant::now() + begun.elapsed().max(PACE);
        }
        Ok(())
    }
}
