//! Keeps the decoding and encoding of large bodies, objects and lists from blocking the async
//! workers. Clients decide how large these are.
//!
//! A request runs in a [`scope`], and calls [`reserve`] once it knows the *cost* of its work,
//! measured in bytes of JSON to decode. A small request simply continues on its Tokio worker. A
//! larger one is *offloaded*: from then on it is polled inside [`blocking`], which hands the
//! worker's other tasks to another thread.
//!
//! Permits limit how many offloaded requests run at once, and so their threads and memory. Permits
//! are given out round-robin by [`Holder`]: the request's user, or a service account's namespace.
//!
//! Work outside a scope, such as a response stream, calls [`run`] or one of its variants instead.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::time::Duration;

use caravel_host::fair::{FairPermit, FairSemaphore};
use caravel_host::shares::{Permit, Pool};
use caravel_host::{Backoff, PerHost, blocking};

use crate::connection::holder::Holder;

/// The cost from which work is offloaded. Work of this size takes a few milliseconds. A debug build
/// is several times slower, and so has a lower threshold.
pub(crate) const MEDIUM: usize = if cfg!(debug_assertions) {
    8 << 10
} else {
    32 << 10
};
/// Work of this size has permits of its own, so that it does not delay medium work.
pub const LARGE: usize = 1 << 20;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Size {
    #[default]
    Small,
    Medium,
    Large,
}

impl Size {
    fn of(cost: usize) -> Self {
        match cost {
            0..MEDIUM => Size::Small,
            MEDIUM..LARGE => Size::Medium,
            _ => Size::Large,
        }
    }
}

struct Permits {
    /// The permits for medium work. There are more of them than cores, so that a few slow requests
    /// do not hold up the others.
    medium: FairSemaphore<Holder>,
    large: FairSemaphore<Holder>,
    /// The permits for encoding lists and watches. If all are in use, a holder with few permits
    /// does not wait, but takes a permit from the holder with the most. The work that has lost its
    /// permit still runs to its end.
    streams: Pool<Holder>,
}

static PERMITS: PerHost<Permits> = PerHost::new(|| {
    let cores = caravel_host::cores();
    Permits {
        medium: FairSemaphore::new((2 * cores).max(16)),
        large: FairSemaphore::new(cores.max(2)),
        streams: Pool::new(cores.max(4)),
    }
});

/// Takes a permit for a list or a watch, by retrying with a back-off. A semaphore's queue would not
/// work here. A stream is not polled while its client does not read, so a semaphore could hand the
/// stream a permit that then stays unused.
async fn stream_permit(pool: &Pool<Holder>, holder: Holder) -> Permit<Holder> {
    let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(64));
    loop {
        if let Ok(permit) = pool.take(holder.clone(), 1) {
            return permit;
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// The state of one request, which [`scope`] and [`reserve`] share through a task-local variable.
#[derive(Default)]
struct State {
    is_offloaded: Cell<bool>,
    largest_cost: Cell<usize>,
    holder: RefCell<Holder>,
    /// The request's current permit, and the size of work that the permit is for.
    permit: RefCell<Option<(Size, FairPermit<Holder>)>>,
}

tokio::task_local! {
    static STATE: State;
}

/// Runs one request, in which [`reserve`] takes effect. A large write, for example, is polled like
/// this:
///
/// ```text
/// poll 1   on the worker   reserve marks the request as offloaded, and yields
/// poll 2   in blocking     reserve takes a permit; the request decodes, and then awaits Raft
///                          the poll returns Pending, and the permit is released
/// poll 3   in blocking     the request continues without a permit, unless it reserves again
/// ```
pub(crate) fn scope<F: Future>(request: F) -> impl Future<Output = F::Output> + use<F> {
    let mut request = Box::pin(request);
    let polls = poll_fn(move |context| {
        if !STATE.with(|state| state.is_offloaded.get()) {
            return request.as_mut().poll(context);
        }
        let polled = blocking(|| request.as_mut().poll(context));
        // A request that waits for a webhook or for Raft keeps no permit.
        STATE.with(|state| state.permit.take());
        polled
    });
    STATE.scope(State::default(), polls)
}

/// Sets the holder of the current request, once it is authenticated.
pub(crate) fn charge_to(holder: Holder) {
    // Outside a scope nothing is offloaded.
    let _ = STATE.try_with(|state| state.holder.replace(holder));
}

/// Offloads the current request and takes a permit, if `cost` is large enough. It may wait for the
/// permit, so the caller must hold no blocking lock.
pub async fn reserve(cost: usize) {
    let size = Size::of(cost);
    if size == Size::Small {
        return;
    }
    let Ok(was_offloaded) = STATE.try_with(|state| state.is_offloaded.replace(true)) else {
        // The caller is not in a scope, so nothing can be offloaded.
        return;
    };
    STATE.with(|state| state.largest_cost.update(|largest| largest.max(cost)));
    if !was_offloaded {
        // Yields, so that `scope` polls the rest of the request as blocking work.
        tokio::task::yield_now().await;
    }
    // Keep the current permit if it is for work of at least this size. Otherwise release it, and
    // wait for a permit of the right size.
    let held = STATE.with(|state| state.permit.take());
    let permit = match held.filter(|(held_size, _)| *held_size >= size) {
        Some(held) => held,
        None => {
            let permits = if size == Size::Large {
                &PERMITS.large
            } else {
                &PERMITS.medium
            };
            let holder = STATE.with(|state| state.holder.borrow().clone());
            (size, permits.acquire(&holder).await)
        }
    };
    STATE.with(|state| state.permit.replace(Some(permit)));
}

/// Takes a permit again before a retry, because a request releases its permit whenever it waits.
/// The permit is for the largest cost that the request has reserved.
pub(crate) async fn reserve_again() {
    let cost = STATE.try_with(|state| state.largest_cost.get());
    reserve(cost.unwrap_or(0)).await;
}

/// Runs one piece of the server's own work outside a request's scope.
pub async fn run<T>(cost: usize, work: impl FnOnce() -> T) -> T {
    run_for(Holder::Server, cost, work).await
}

/// Runs one piece of work of a response stream.
pub async fn run_for<T>(holder: Holder, cost: usize, work: impl FnOnce() -> T) -> T {
    if Size::of(cost) == Size::Small {
        return work();
    }
    let _permit = stream_permit(&PERMITS.streams, holder).await;
    blocking(work)
}

/// Like [`run`], but takes no permit. It is for callers that cannot wait, and that bound their own
/// concurrency.
pub fn run_now<T>(cost: usize, work: impl FnOnce() -> T) -> T {
    if Size::of(cost) == Size::Small {
        work()
    } else {
        blocking(work)
    }
}

/// As [`run_now`], for each poll of `work`.
pub fn run_future<F: Future>(cost: usize, work: F) -> impl Future<Output = F::Output> + use<F> {
    let mut work = Box::pin(work);
    poll_fn(move |context| run_now(cost, || work.as_mut().poll(context)))
}

/// Adds up the cost of work whose size is known only as it runs.
#[derive(Default)]
pub(crate) struct Meter(usize);

impl Meter {
    /// Calls [`reserve`] when the sum reaches a larger [`Size`].
    pub(crate) async fn add(&mut self, cost: usize) {
        let before = Size::of(self.0);
        self.0 = self.0.saturating_add(cost);
        if Size::of(self.0) > before {
            reserve(self.0).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_only_worker_serves_others_during_a_large_request() {
        let large = caravel_host::spawn(scope(async {
            let mut meter = Meter::default();
            for _ in 0..2 * MEDIUM {
                meter.add(1).await;
            }
            tokio::task::yield_now().await;
            // Block this thread until another task has run, which needs the request to be
            // offloaded.
            let (sender, receiver) = std::sync::mpsc::channel();
            caravel_host::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60))
        }));
        assert_eq!(large.await.unwrap(), Ok(()));
    }

    #[tokio::test]
    async fn streams_that_are_no_longer_polled_do_not_hold_a_permit() {
        let pool = Pool::new(2);
        let permit = |name: &str| Box::pin(stream_permit(&pool, Holder::User(name.into())));
        let busy = [permit("greedy").await, permit("greedy").await];
        // These two streams are polled once while the pool is full, and then never again.
        let mut stalled = [permit("greedy"), permit("greedy")];
        assert!(
            stalled
                .iter_mut()
                .all(|stream| stream.now_or_never().is_none())
        );
        // Another holder does not wait, but takes a permit from the greedy one.
        assert!(permit("other").now_or_never().is_some());
        // The freed permits must not pass to the stalled streams.
        drop(busy);
        assert_eq!(pool.used(), 0);
    }

    #[tokio::test]
    async fn a_small_request_does_not_wait_and_a_waiting_one_keeps_no_permit() {
        assert_eq!(scope(reserve(MEDIUM - 1)).now_or_never(), Some(()));
        // There are fewer permits than requests. All reach the barrier only if waiting releases the
        // permit.
        let barrier = tokio::sync::Barrier::new(1000);
        let request = |_| {
            scope(async {
                reserve(MEDIUM).await;
                reserve(LARGE).await;
                barrier.wait().await;
            })
        };
        futures::future::join_all((0..1000).map(request)).await;
    }

    #[tokio::test]
    async fn a_retry_takes_the_largest_permit_again() {
        let held = || STATE.with(|state| state.permit.borrow().as_ref().map(|(size, _)| *size));
        scope(async {
            reserve(LARGE).await;
            reserve(MEDIUM).await;
            tokio::task::yield_now().await;
            assert_eq!(held(), None);
            reserve_again().await;
            assert_eq!(held(), Some(Size::Large));
        })
        .await;
    }
}
