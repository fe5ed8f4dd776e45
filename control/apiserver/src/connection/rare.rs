//! Waits for a rare event, such as shutdown, beside frequent ones.
//!
//! `select!` polls every branch whenever one is woken, and polling a token or channel that all connections share takes its lock.

use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// Polls `event` again only after its own waker was called.
pub(crate) async fn rare<F: Future>(event: F) -> F::Output {
    FuturesUnordered::from_iter([event])
        .select_next_some()
        .await
}
