//! Limits how many large writes are sent to the store at once. Waiting writes are admitted
//! round-robin among *holders*. A holder is the user, or the service account's namespace, that sent
//! the write.
//!
//! The store refuses every write while 64 MiB of writes are waiting to be committed. API Priority
//! and Fairness already bounds the number of small writes. This queue bounds the medium and the
//! large ones, so that all together stay below that limit.

use crate::connection::holder::Holder;
use caravel_host::fair::{FairPermit, FairSemaphore};
use caravel_store::{Change, Txn};

pub(crate) const MEDIUM: usize = 32 << 10;
const MEDIUM_AT_ONCE: usize = 64;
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
    pub(crate) async fn enter(
        &self,
        size: usize,
        holder: impl FnOnce() -> Holder,
    ) -> Option<FairPermit<Holder>> {
        let turns = match size {
            0..MEDIUM => return None,
            MEDIUM..LARGE => &self.medium,
            _ => &self.large,
        };
        Some(turns.acquire(&holder()).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn a_flood_of_large_writes_fills_no_queue_for_others() {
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
        running.truncate(LARGE_AT_ONCE - 2);
        assert!(other.now_or_never().is_some());
    }
}
