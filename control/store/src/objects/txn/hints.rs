//! *Hints* are results that a transaction's author already has, so that its own replica need not
//! compute them from the log entry.
//!
//! Hints are never sent or stored, and the state is the same without them.

use std::fmt;
use std::sync::Arc;

use caravel_api::{Encoded, Revision};
use parking_lot::Mutex;

use crate::objects::entry::cache::Decoded;

/// Builds the typed object, given its new revision.
type MakeDecoded = Box<dyn FnOnce(Revision) -> Decoded + Send>;

#[derive(Default)]
pub(crate) struct Hints {
    /// The complete new object of each update that is logged as a delta, with the position of its
    /// change in the transaction, in order.
    pub spliced: Vec<(usize, Encoded)>,
    /// The typed objects, each with the position of its change in the transaction.
    pub decoded: Vec<(usize, MakeDecoded)>,
}

/// The hints that all clones of a transaction share. They are taken once, so the clone in the log
/// does not keep them in memory.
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

    /// Returns a guard that discards the hints when it is dropped. Without a quorum, a log entry
    /// stays unapplied after its author has given up, and would otherwise keep them in memory.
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
