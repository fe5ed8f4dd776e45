//! Limits how many nodes are sent a snapshot of all Services, EndpointSlices and Nodes at a time,
//! so that some nodes finish early rather than all of them late.
//!
//! A *slot* is a semaphore permit with a lease: the slot becomes free when it is dropped or when
//! the lease expires. A node needs a slot to be sent the snapshot.

use futures::future::select_all;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, timeout_at};

const SLOTS: usize = 64;
/// The duration of a lease. A transfer that takes longer is limited by the client's link and not by
/// this server, so the transfer continues without a slot.
const LEASE: Duration = Duration::from_secs(1);

/// A slot in use. Nothing is ever sent on this channel: dropping the sender frees the slot.
pub(super) type Slot = oneshot::Sender<Infallible>;

/// The slots in use, oldest first. Each has its expiry, and a receiver that resolves when the slot
/// is dropped. Callers wait for the mutex, which is fair, so they get slots in their order of
/// arrival.
#[derive(Default)]
pub(super) struct Slots(Mutex<Vec<(Instant, oneshot::Receiver<Infallible>)>>);

impl Slots {
    pub async fn acquire(&self) -> Slot {
        let mut leases = self.0.lock().await;
        if leases.len() == SLOTS {
            let expiry = leases[0].0;
            let released = select_all(leases.iter_mut().map(|(_, release)| release));
            // Take the first slot that is dropped, or else the oldest slot when its lease expires.
            let free = timeout_at(expiry, released)
                .await
                .map_or(0, |(_, index, _)| index);
            leases.remove(free);
        }
        let (slot, release) = oneshot::channel();
        leases.push((Instant::now() + LEASE, release));
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_slot_is_freed_on_release_or_lease_expiry() {
        let slots = Slots::default();
        let start = Instant::now();
        let mut held = Vec::new();
        for _ in 0..SLOTS {
            held.push(slots.acquire().await);
        }
        held.remove(7);
        held.push(slots.acquire().await);
        assert_eq!(start.elapsed(), Duration::ZERO);
        held.push(slots.acquire().await);
        assert_eq!(start.elapsed(), LEASE);
    }
}
