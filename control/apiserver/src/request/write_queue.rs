//! Limits how many large writes are sent to the store at once. Waiting writes are admitted
//! round-robin among *holders*. A holder is the user who sent the write. All service accounts of a
//! namespace count as one holder.
//!
//! The store refuses every write while 64 MiB of writes are waiting to be committed. API Priority
//! and Fairness already bounds the number of small writes. This queue bounds the medium and the
//! large ones, so that the writes of all sizes together stay below the 64 MiB.

use crate::connection::holder::Holder;
use caravel_host::fair::{FairPermit, FairSemaphore};
use caravel_store::{Change, Txn};

/// The size in bytes from which a write counts as medium.
pub(crate) const MEDIUM: usize = 32 << 10;
const MEDIUM_AT_ONCE: usize = 64;
/// The size in bytes from which a write counts as large.
const LARGE: usize = 256 << 10;
const LARGE_AT_ONCE: usize = 16;

pub(crate) struct WriteQueue {
    medium: FairSemaphore<Holder>,
    large: FairSemaphore<Holder>,
}

impl Default for WriteQueue {
    fn default() -> Self {
        Self {
            medium: FairSemaphore::new(MEDIUM_AT_ONCE),
            large: FairSemaphore::new(LARGE_AT_ONCE),
        }
    }
}

/// The bytes of the objects that a transaction stores.
pub(crate) fn size(txn: &Txn) -> usize {
    let sizes = txn.changes.iter().map(|change| match change {
        Change::Put { object, .. } => object.json.len(),
        _ => 0,
    });
    sizes.sum()
}

impl WriteQueue {
    /// Waits for a permit for a write of `size` bytes. A small write needs no permit, and gets
    /// `None`.
    pub(crate) async fn enter(
        &self,
        size: usize,
        holder: impl FnOnce() -> Holder,
    ) -> Option<FairPermit<Holder>> {
        let semaphore = match size {
            0..MEDIUM => return None,
            MEDIUM..LARGE => &self.medium,
            _ => &self.large,
        };
        Some(semaphore.acquire(&holder()).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// One user's flood of large writes does not starve the writes of another user.
    #[test]
    fn a_flood_of_large_writes_does_not_starve_other_users() {
        let queue = WriteQueue::default();
        let enter = |size, name: &'static str| {
            Box::pin(queue.enter(size, move || Holder::User(name.into())))
        };
        let mut flood = Vec::from_iter((0..600).map(|_| enter(LARGE, "greedy")));
        let mut running = Vec::from_iter(flood.iter_mut().filter_map(FutureExt::now_or_never));
        assert_eq!(running.len(), LARGE_AT_ONCE);
        assert!(enter(MEDIUM, "other").now_or_never().is_some());
        let mut other = enter(LARGE, "other");
        assert!(other.as_mut().now_or_never().is_none());
        // Free two permits. Round-robin gives one to each of the two users.
        running.truncate(LARGE_AT_ONCE - 2);
        assert!(other.now_or_never().is_some());
    }
}
