//! Limits how many snapshots are sent at a time, so that some nodes finish early rather than all of them late.

use futures::future::select_all;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::{Mutex, oneshot};
use tokio::time::{Instant, timeout_at};

const SLOTS: usize = 64;
/// After this long, the client's link is the bottleneck. Its snapshot continues without a slot.
const LEASE: Duration = Duration::from_secs(1);

/// Dropping it frees the slot.
pub(super) type Slot = oneshot::Sender<Infallible>;

/// The expiry and the release of each lease, oldest first. The mutex is the queue.
#[derive(Default)]
pub(super) struct Slots(Mutex<Vec<(Instant, oneshot::Receiver<Infallible>)>>);

impl Slots {
    pub async fn acquire(&self) -> Slot {
        let mut leases = self.0.lock().await;
        if leases.len() == SLOTS {
            let expiry = leases[0].0;
            let released = select_all(leases.iter_mut().map(|(_, release)| release));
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
    async fn a_slot_is_free_when_it_is_released_or_its_lease_expires() {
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
