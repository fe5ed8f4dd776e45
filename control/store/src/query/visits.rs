//! Counts the entries that a thread reads from snapshots, so that tests can bound work without a clock.

use std::cell::Cell;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
}

/// Entries and index positions that this thread has read so far. Updating a view does not count: each change does that once.
pub fn visits() -> u64 {
    VISITS.get()
}

pub(crate) fn count() {
    VISITS.set(VISITS.get() + 1);
}
