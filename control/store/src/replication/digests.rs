//! A record of the states that a replica went through, for tests that compare replicas.

use std::sync::Arc;

use parking_lot::Mutex;

/// The index of each entry that a replica has applied, with the hash of the state after it
/// ([`crate::State::digest`]), in order. Computing a hash reads the whole state.
#[derive(Clone, Debug, Default)]
pub struct Digests(Arc<Mutex<Vec<(u64, u64)>>>);

impl Digests {
    pub(crate) fn add(&self, index: u64, digest: u64) {
        self.0.lock().push((index, digest));
    }

    /// Returns the digests that were recorded so far.
    #[must_use]
    pub fn all(&self) -> Vec<(u64, u64)> {
        self.0.lock().clone()
    }
}
