//! Polls a future within a task only if that future was woken. A connection's task is polled for
//! every request, but most of the futures in that task have nothing to do.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// A waker for one future. It records that the future was woken, and then wakes the task that polls
/// the future. The task may change between polls.
pub(crate) struct TrackingWaker {
    signal: Arc<Signal>,
    waker: Waker,
}

struct Signal {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, SeqCst);
        self.task.wake();
    }
}

impl Default for TrackingWaker {
    fn default() -> Self {
        let signal = Arc::new(Signal {
            // A new future must be polled once without a wake-up.
            is_woken: true.into(),
            task: AtomicWaker::new(),
        });
        Self {
            waker: signal.clone().into(),
            signal,
        }
    }
}

impl TrackingWaker {
    /// Returns the context with which to poll the future.
    pub fn context(&self) -> Context<'_> {
        Context::from_waker(&self.waker)
    }

    /// Returns whether the future was woken since the last call, and clears that flag. If the
    /// future was not woken, registers `task`, so that the future's next wake-up also wakes the
    /// task.
    pub fn take_wake(&self, task: &Waker) -> bool {
        let is_woken = &self.signal.is_woken;
        // Register first and check again afterwards, so that a wake-up in between is not lost.
        if !is_woken.load(SeqCst) {
            self.signal.task.register(task);
        }
        // The load spares the costlier swap if the future was not woken.
        is_woken.load(SeqCst) && is_woken.swap(false, SeqCst)
    }
}

/// Wraps a future that is rarely woken, so that it is not polled every time that a busy future
/// wakes the same task. The caller must pin `future`. Pinning it here would need an `async fn`,
/// whose state would store the future twice.
pub(crate) fn poll_when_woken<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    let tracking_waker = TrackingWaker::default();
    poll_fn(move |task_context| {
        let task = task_context.waker();
        if !tracking_waker.take_wake(task) {
            return Poll::Pending;
        }
        // `take_wake` may not have registered the task, because the future was already woken.
        tracking_waker.signal.task.register(task);
        Pin::new(&mut future).poll(&mut tracking_waker.context())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn a_future_is_polled_only_when_it_was_woken() {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        let mut polls = 0;
        let counted = poll_when_woken(poll_fn(|context| {
            polls += 1;
            receiver.poll_unpin(context)
        }));
        let busy = async {
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            sender.send(7).unwrap();
        };
        let (received, ()) = tokio::join!(counted, busy);
        // The task was polled many times, but the future only at the start and after the send.
        assert_eq!((received, polls), (Ok(7), 2));
    }
}
