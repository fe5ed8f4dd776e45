//! Results that a transaction's author already has, so that its own replica need not parse them from the log entry.
//!
//! Hints are never sent or stored, and the state is the same without them.

use std::fmt;
use std::sync::Arc;

use caravel_api::{Encoded, Revision};
use parking_lot::Mutex;

use crate::entry::cache::Decoded;

/// Builds the typed object, given its new revision.
type MakeDecoded = Box<dyn FnOnce(Revision) -> Decoded + Send>;

#[derive(Default)]
pub(crate) struct Hints {
    /// The result of each splice, with the position of its change in the transaction, in order.
    pub spliced: Vec<(usize, Encoded)>,
    /// The typed objects, each with the position of its change in the transaction.
    pub decoded: Vec<(usize, MakeDecoded)>,
}

/// Shared by the copies of a transaction. The hints are taken once, so the log does not keep them in memory.
#[derive(Clone, Default)]
pub(crate) struct SharedHints(Option<Arc<Mutex<Hints>>>);

impl SharedHints {
    pub fn new(hints: Hints) -> Self {
        let has_any = !hints.decoded.is_empty() || !hints.spliced.is_empty();
        SharedHints(has_any.then(|| Arc::new(Mutex::new(hints))))
    }

    pub fn take(&self) -> Hints {
        let hints = self.0.as_ref();
        hints.map_or_else(Hints::default, |hints| std::mem::take(&mut *hints.lock()))
    }

    /// Discards the hints when the guard is dropped: an entry without a quorum outlives its author's request.
    pub fn guard(&self) -> Guard {
        Guard(self.clone())
    }
}

impl fmt::Debug for SharedHints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

pub(crate) struct Guard(SharedHints);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.take();
    }
}
