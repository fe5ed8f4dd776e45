//! Moves a connection that only renews a node's Lease to a dedicated thread. If the connection is
//! used for anything else, it moves back to the Tokio runtime's worker threads.
//!
//! API Priority and Fairness reserves seats for renewals, but no CPU time. On the workers, a
//! renewal waits behind every runnable list and watch each time that it is woken, so under load
//! healthy nodes become NotReady. A connection moves only after a successful renewal with a node's
//! certificate, so no other client can occupy the thread. See ADR 40.

mod socket;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::Poll;
use std::time::Duration;

use caravel_host::DedicatedThread;
use http::{Method, Request};
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use socket::Socket;

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/";
/// A connection whose requests come at shorter intervals than this is served by the workers.
const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// Decides whether one connection runs on the workers or on the dedicated thread.
#[derive(Default)]
pub(crate) struct Placement {
    wants_dedicated: AtomicBool,
    is_dedicated: AtomicBool,
    latest: Mutex<Option<Arrival>>,
}

/// A request's sequence number on its connection, and its time of arrival.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Arrival(u64, Instant);

impl Placement {
    /// Records a new request. `is_alone` means that the connection has no other open request. If
    /// the request is a renewal that may run on the dedicated thread, returns the value to pass to
    /// [`Self::renewed`].
    pub(crate) fn arrive<B>(&self, request: &Request<B>, is_alone: bool) -> Option<Arrival> {
        let mut latest = self.latest.lock();
        let arrival = Arrival(latest.map_or(0, |latest| latest.0 + 1), Instant::now());
        let previous = latest.replace(arrival);
        let is_eligible = is_alone
            && matches!(*request.method(), Method::PATCH | Method::PUT)
            && request.uri().path().starts_with(LEASES)
            && previous.is_none_or(|previous| arrival.1 - previous.1 >= MIN_INTERVAL);
        if !is_eligible {
            self.wants_dedicated.store(false, SeqCst);
        }
        is_eligible.then_some(arrival)
    }

    /// Records that a node's renewal succeeded. The connection then moves to the dedicated thread,
    /// unless another request has arrived in the meantime.
    pub(crate) fn renewed(&self, arrival: Arrival) {
        let latest = self.latest.lock();
        if *latest == Some(arrival) {
            self.wants_dedicated.store(true, SeqCst);
        }
    }

    pub(crate) fn wants_dedicated(&self) -> bool {
        self.wants_dedicated.load(SeqCst)
    }

    fn is_dedicated(&self) -> bool {
        self.is_dedicated.load(SeqCst)
    }

    /// Waits until the connection has moved to the thread where it belongs. Call this method only
    /// from a request that runs in the connection's own task, as with HTTP/1. No waker is
    /// registered, because [`Self::run`] polls that task's future again after moving it.
    pub(crate) async fn settled(&self) {
        poll_fn(|_| {
            if self.is_dedicated() == self.wants_dedicated() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// Runs the connection in the calling task or on `dedicated`, as its requests demand.
    pub(crate) async fn run<F>(
        self: Arc<Self>,
        dedicated: &DedicatedThread,
        mut work: Pin<Box<F>>,
    ) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        loop {
            let is_dedicated = self.wants_dedicated();
            self.is_dedicated.store(is_dedicated, SeqCst);
            let stay = self.clone().until_moved(work);
            let outcome = if is_dedicated {
                dedicated.run(stay).await
            } else {
                stay.await
            };
            match outcome {
                Ok(output) => return output,
                Err(unfinished) => work = unfinished,
            }
        }
    }

    /// Polls `work` until it finishes, or until the connection must move. If the connection must
    /// move, the unfinished future is returned as the error.
    async fn until_moved<F: Future>(
        self: Arc<Self>,
        mut work: Pin<Box<F>>,
    ) -> Result<F::Output, Pin<Box<F>>> {
        let output = poll_fn(|context| match work.as_mut().poll(context) {
            Poll::Pending if self.is_dedicated() != self.wants_dedicated() => Poll::Ready(None),
            polled => polled.map(Some),
        });
        output.await.ok_or(work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_infrequent_renewals_on_an_otherwise_idle_connection_get_the_dedicated_thread() {
        let placement = Placement::default();
        let lease = &*format!("{LEASES}node-1");
        // Each case has the milliseconds since the previous request, the method and the path,
        // whether the request is alone, whether it succeeds, and whether the dedicated thread is
        // wanted during and after the request.
        for (pause, method, path, is_alone, succeeds, expected) in [
            (0, "PATCH", lease, true, false, (false, false)),
            (1000, "PATCH", lease, false, true, (false, false)),
            (1000, "PATCH", lease, true, true, (false, true)),
            (1000, "PUT", lease, true, false, (true, true)),
            (10, "PATCH", lease, true, true, (false, false)),
            (1000, "PATCH", lease, true, true, (false, true)),
            (1000, "GET", lease, true, true, (false, false)),
            (1000, "PATCH", "/api/v1/nodes/a", true, true, (false, false)),
        ] {
            tokio::time::advance(Duration::from_millis(pause)).await;
            let request = Request::builder().method(method).uri(path).body(());
            let arrival = placement.arrive(&request.unwrap(), is_alone);
            let during = placement.wants_dedicated();
            if let Some(arrival) = arrival.filter(|_| succeeds) {
                placement.renewed(arrival);
            }
            let found = (during, placement.wants_dedicated());
            assert_eq!(found, expected, "{method} {path} after {pause} ms");
        }
    }

    #[tokio::test]
    async fn a_request_that_arrives_during_a_renewal_keeps_the_connection_on_the_workers() {
        let placement = Placement::default();
        let renewal = Request::patch(format!("{LEASES}node-1")).body(()).unwrap();
        let arrival = placement.arrive(&renewal, true).unwrap();
        placement.arrive(&Request::new(()), false);
        placement.renewed(arrival);
        assert!(!placement.wants_dedicated());
    }
}
