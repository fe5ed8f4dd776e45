//! Confirms several times a second that this server can serve a linearizable read. `Store::contact` takes ten seconds to turn false,
//! and the API's shared address has to move within three.

use caravel_store::Store;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

const INTERVAL: Duration = Duration::from_millis(200);
/// A read that waits for a dead leader must not delay the next one, which finds the new leader.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// The last successful read.
#[derive(Clone, Copy, Debug)]
pub struct QuorumContact {
    pub began: Instant,
    /// How much longer a read may take because servers are distant.
    pub allowance: Duration,
    /// The cluster's generation (ADR 52).
    pub generation: u64,
}

/// Withdraws the contact when the loop stops, so that the address moves at once.
struct Reporter(watch::Sender<Option<QuorumContact>>);

impl Drop for Reporter {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

/// Publishes each successful read in `contact`. It never returns.
pub(crate) async fn follow(store: Store, contact: watch::Sender<Option<QuorumContact>>) {
    let reporter = Reporter(contact);
    loop {
        let began = Instant::now();
        let allowance = store.distance_allowance();
        let read = timeout(READ_TIMEOUT + allowance, store.fresh_snapshot()).await;
        if read.is_ok_and(|read| read.is_ok()) {
            let generation = store.generation();
            reporter.0.send_replace(Some(QuorumContact {
                began,
                allowance,
                generation,
            }));
        }
        sleep_until(began + INTERVAL).await;
    }
}
