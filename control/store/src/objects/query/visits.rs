//! Counts the objects that a thread reads from snapshots of the store, so that tests can limit the
//! work of a query without measuring time.

use std::cell::Cell;

thread_local! {
    static VISITS: Cell<u64> = const { Cell::new(0) };
}

/// The number of objects and index positions that this thread has read so far. Updating an index is
/// not counted, because that is done once for each change, however many queries follow.
pub fn visits() -> u64 {
    VISITS.get()
}

pub(crate) fn count() {
    VISITS.set(VISITS.get() + 1);
}
