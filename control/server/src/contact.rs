//! Confirms several times a second that this server can serve a linearizable read. `Store::contact` takes ten seconds to turn false,
//! and the API's shared address has to move within three.

use caravel_store::Store;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

const INTERVAL: Duration = Duration::from_millis(200);
/// A read that waits for a dead leader must not delay the next one, which finds the new leader.
const PATIENCE: Duration = Duration::from_millis(500);

/// Never returns. `contact` gets the time at which the last successful read began.
pub(crate) async fn follow(store: &Store, contact: &watch::Sender<Option<Instant>>) {
    loop {
        let began = Instant::now();
        let read = timeout(PATIENCE, store.fresh_snapshot()).await;
        if read.is_ok_and(|read| read.is_ok()) {
            contact.send_replace(Some(began));
        }
        sleep_until(began + INTERVAL).await;
    }
}
