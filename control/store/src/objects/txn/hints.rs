//! *Hints* are results that the code which builds a transaction has already computed. The replica
//! in the same process uses them when it applies the transaction, instead of computing them again
//! from the Raft log entry.
//!
//! Hints are never sent to other replicas or stored, and the resulting state is the same without
//! them.

use std::fmt;
use std::sync::Arc;

use caravel_api::{Encoded, Revision};
use parking_lot::Mutex;

use crate::objects::entry::cache::Decoded;

/// Builds the typed object, given its new revision.
type MakeDecoded = Box<dyn FnOnce(Revision) -> Decoded + Send>;

#[derive(Default)]
pub(crate) struct Hints {
    /// For each update that is logged as a delta (a *splice*): the index of its change in the
    /// transaction, and the complete new object. The list is sorted by index.
    pub spliced: Vec<(usize, Encoded)>,
    /// The builders of the typed objects, each with the index of its change in the transaction.
    pub decoded: Vec<(usize, MakeDecoded)>,
}

/// The hints that all clones of a transaction share. `take` empties them for all clones, so the
/// clone that stays in the Raft log does not keep the hints in memory.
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
    /// stays unapplied after the writer has given up, and that entry would otherwise keep the hints
    /// in memory.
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
