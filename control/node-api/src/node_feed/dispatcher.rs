//! Encodes the *node feed*, the stream of Services, EndpointSlices and Nodes from which each node
//! computes its routing rules.
//!
//! A stream calls [`Dispatcher::next`] to queue a request for its next *batch* of changes. One
//! task, `run_while_subscribed`, responds to the requests in rounds:
//!
//! 1. It reads the store, and `deliver` gives a batch to each waiting stream that is behind.
//! 2. It pauses, so that further changes accumulate.
//! 3. It waits for a change in the store, a new request that is behind, or the next heartbeat.
//!
//! A stream that is still sending its last batch has no request in the queue. It skips the round,
//! and later gets one batch with everything that it missed.

use super::slots::Slots;
use super::view;
use caravel_apiserver::extra::Holder;
use caravel_exporter::prometheus::IntCounterVec;
use caravel_feed::{Cursor, HEARTBEAT, OutgoingBatch, Publisher};
use caravel_store::Store;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// The limit for each `Holder`, the user who opens streams, which is normally a node. A node needs
/// only one stream, but its earlier ones may still be open on abandoned connections.
const STREAMS_PER_HOLDER: usize = 4;
/// After a round with changes, the dispatcher pauses this long for each node, so that a server
/// sends at most about 2,500 batches a second. With 1,000 nodes, the pause is 400 ms.
const PAUSE_PER_NODE: Duration = Duration::from_micros(400);
const MIN_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The point after which a stream needs its next batch.
pub(super) enum Position {
    /// The revision that the node of a new stream already has, or 0 if it has nothing.
    Revision(u64),
    /// The end of the batch that the stream sent last.
    Cursor(Cursor),
}

type Request = (Position, oneshot::Sender<OutgoingBatch>);

#[derive(Default)]
pub(crate) struct Dispatcher {
    /// Limits how many nodes are sent a full snapshot at once.
    pub(super) slots: Slots,
    /// The tokens that abort each holder's streams, oldest first.
    streams: Mutex<HashMap<Holder, Vec<Weak<CancellationToken>>>>,
    /// The requests that `run_while_subscribed` has not yet moved to its own list, `waiting`.
    requests: Mutex<Vec<Request>>,
    /// Signals a new entry in `requests`.
    requested: Notify,
}

impl Dispatcher {
    /// Registers a stream until the returned token is dropped. If the holder is at its limit, its
    /// oldest stream is aborted.
    pub(super) fn subscribe(
        &self,
        holder: Holder,
        abort: CancellationToken,
    ) -> Arc<CancellationToken> {
        let subscription = Arc::new(abort);
        let mut streams = self.streams.lock();
        let own = streams.entry(holder).or_default();
        own.retain(|stream| stream.strong_count() > 0);
        if own.len() == STREAMS_PER_HOLDER
            && let Some(oldest) = own.remove(0).upgrade()
        {
            oldest.cancel();
        }
        own.push(Arc::downgrade(&subscription));
        subscription
    }

    /// Waits for the batch after `position`. The batch is at least as new as the store was at the
    /// call.
    pub(super) async fn next(&self, position: Position) -> Option<OutgoingBatch> {
        let (sender, delivery) = oneshot::channel();
        {
            let mut requests = self.requests.lock();
            // Before the vector grows, remove the requests of closed streams.
            if requests.len() == requests.capacity() {
                requests.retain(|(_, sender)| !sender.is_closed());
            }
            requests.push((position, sender));
        }
        self.requested.notify_one();
        delivery.await.ok()
    }

    /// Runs rounds, and never returns. While there are no streams, it does not read the store and
    /// keeps no encoded data. `sent_bytes` is the metric for the size of the batches.
    pub(crate) async fn run(&self, store: &Store, sent_bytes: &IntCounterVec) {
        loop {
            self.run_while_subscribed(store, sent_bytes).await;
            self.requested.notified().await;
        }
    }

    async fn run_while_subscribed(&self, store: &Store, sent_bytes: &IntCounterVec) {
        // The publisher remembers recent versions of the objects, and encodes batches from them.
        let mut publisher = Publisher::default();
        let mut waiting = Vec::new();
        let mut heartbeat = Instant::now() + HEARTBEAT;
        while !self.streams.lock().is_empty() {
            waiting.append(&mut self.requests.lock());
            let is_heartbeat = heartbeat <= Instant::now();
            if is_heartbeat {
                heartbeat = Instant::now() + HEARTBEAT;
                // Forget the holders whose streams are all closed. This loop exits if none is left.
                self.streams
                    .lock()
                    .retain(|_, own| own.iter().any(|stream| stream.strong_count() > 0));
            }
            let (revision, has_changed) = caravel_host::blocking(|| {
                let snapshot = store.snapshot();
                let has_changed = publisher.publish(view::table(&snapshot));
                deliver(&mut publisher, &mut waiting, is_heartbeat, sent_bytes);
                // Free the versions that no stream needs.
                publisher.trim();
                (snapshot.revision(), has_changed)
            });
            // A round without changes is followed only by `MIN_PAUSE`.
            let node_count = if has_changed {
                self.streams.lock().len()
            } else {
                0
            };
            sleep((PAUSE_PER_NODE * node_count as u32).clamp(MIN_PAUSE, MAX_PAUSE)).await;
            tokio::select! {
                biased;
                () = self.until_stream_is_behind(&publisher, &mut waiting) => {}
                () = sleep_until(heartbeat) => {}
                () = view::changed(store, revision) => {}
            }
        }
    }

    /// Moves new requests to `waiting`, and returns once one of them needs a batch. The requests
    /// that were already waiting are up to date, or the last round would have served them.
    async fn until_stream_is_behind(&self, publisher: &Publisher, waiting: &mut Vec<Request>) {
        loop {
            let first_new = waiting.len();
            waiting.append(&mut self.requests.lock());
            if waiting[first_new..]
                .iter()
                .any(|(position, _)| is_behind(publisher, position))
            {
                return;
            }
            self.requested.notified().await;
        }
    }
}

/// Whether a stream needs a batch now. A new stream always does.
fn is_behind(publisher: &Publisher, position: &Position) -> bool {
    !matches!(position, Position::Cursor(cursor) if publisher.is_current(cursor))
}

/// Sends a batch to each waiting stream that is behind, or to all of them for a heartbeat.
fn deliver(
    publisher: &mut Publisher,
    waiting: &mut Vec<Request>,
    is_heartbeat: bool,
    sent_bytes: &IntCounterVec,
) {
    waiting.retain(|(_, sender)| !sender.is_closed());
    let due = waiting.extract_if(.., |(position, _)| {
        is_heartbeat || is_behind(publisher, position)
    });
    for (position, sender) in Vec::from_iter(due) {
        let (label, delivery) = match position {
            Position::Revision(0) => ("snapshot", Some(publisher.open(0))),
            Position::Revision(since) => ("resume", Some(publisher.open(since))),
            Position::Cursor(cursor) => ("change", publisher.advance(&cursor)),
        };
        // `None` means that the stream cannot continue from its cursor. Dropping the sender makes
        // `Dispatcher::next` return `None`.
        if let Some(delivery) = delivery {
            sent_bytes
                .with_label_values(&[label])
                .inc_by(delivery.size as u64);
            // The client may have disconnected.
            drop(sender.send(delivery));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeding_the_per_user_stream_limit_cancels_that_users_oldest_stream() {
        let dispatcher = Dispatcher::default();
        let open =
            |name: &str| dispatcher.subscribe(Holder::User(name.into()), CancellationToken::new());
        let streams = ["b", "a", "a", "a", "a", "a"].map(open);
        let aborted = streams.map(|stream| stream.is_cancelled());
        // The fifth stream of `a` exceeds the limit of four, and aborts the first stream of `a`.
        assert_eq!(aborted, [false, true, false, false, false, false]);
    }
}
