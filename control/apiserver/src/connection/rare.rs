//! Waits cheaply for a rare event, such as shutdown, in a `select!` whose other branches are woken
//! often.
//!
//! `select!` polls every branch whenever one is woken. Polling a cancellation token or a channel
//! takes its lock, which is contended if all connections share it.

use futures::StreamExt;
use futures::stream::FuturesUnordered;

/// Awaits `event`. The `FuturesUnordered` polls it again only after its own waker was called.
pub(crate) async fn poll_only_when_woken<F: Future>(event: F) -> F::Output {
    FuturesUnordered::from_iter([event])
        .select_next_some()
        .await
}
