//! Confirms several times a second that this server can serve a linearizable read
//! (`fresh_snapshot`). A successful read shows that the server is in contact with a quorum.
//!
//! The API's virtual IP is held by one server that is in contact with a quorum. If that server
//! loses contact, the IP has to move to another server within three seconds. The store's own
//! signal, `Store::contact`, is too slow for that: it takes ten seconds to turn false.

use caravel_store::Store;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

const INTERVAL: Duration = Duration::from_millis(200);
/// This timeout is short, so that a read that waits for a dead leader does not delay the next read,
/// which will find the new leader.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// The last successful read.
#[derive(Clone, Copy, Debug)]
pub struct QuorumContact {
    pub began: Instant,
    /// The extra time that a read may take because of high network latency between the servers.
    pub allowance: Duration,
    /// The cluster's generation, a number that rises when the cluster is restored or reset (ADR
    /// 52).
    pub generation: u64,
}

/// Publishes `None` when the loop stops, so that the virtual IP moves at once.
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
