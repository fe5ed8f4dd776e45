//! Moves a connection that only renews a node's Lease to a dedicated thread. If the connection is
//! used for anything else, it moves back to the Tokio runtime's worker threads.
//!
//! API Priority and Fairness reserves seats for renewals, but no CPU time. On the workers, a
//! renewal waits behind every runnable list and watch each time that it is woken, so under load
//! healthy nodes become NotReady. A connection moves only after a successful renewal with a node's
//! certificate, so no other client can occupy the thread. See ADR 40.
//!
//! [`Placement::arrive`] and [`Placement::renewed`] decide where the connection belongs, and
//! [`Placement::run`] moves it there:
//!
//! ```text
//!  0 s  a renewal arrives, and succeeds on the workers: the connection moves to the thread
//! 10 s  the next renewal is served on the thread
//! 15 s  a GET arrives: the connection moves back to the workers
//! ```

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
    /// Whether the connection belongs on the dedicated thread.
    wants_dedicated: AtomicBool,
    /// Whether it runs there now.
    is_dedicated: AtomicBool,
    /// The connection's most recent request.
    latest: Mutex<Option<Arrival>>,
}

/// A request's sequence number on its connection, and its time of arrival.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Arrival {
    sequence: u64,
    time: Instant,
}

/// How a connection's time on one thread ends.
enum Outcome<T, F> {
    Finished(T),
    /// The unfinished connection must continue on the other thread.
    MustMove(Pin<Box<F>>),
}

impl Placement {
    /// Records a new request. `is_alone` means that the connection has no other open request. If
    /// the request is a renewal that may run on the dedicated thread, returns the value to pass to
    /// [`Self::renewed`].
    pub(crate) fn arrive<B>(&self, request: &Request<B>, is_alone: bool) -> Option<Arrival> {
        let mut latest = self.latest.lock();
        let arrival = Arrival {
            sequence: latest.map_or(0, |latest| latest.sequence + 1),
            time: Instant::now(),
        };
        let previous = latest.replace(arrival);
        let is_renewal = matches!(*request.method(), Method::PATCH | Method::PUT)
            && request.uri().path().starts_with(LEASES);
        let is_infrequent =
            previous.is_none_or(|previous| arrival.time - previous.time >= MIN_INTERVAL);
        if is_alone && is_renewal && is_infrequent {
            return Some(arrival);
        }
        self.wants_dedicated.store(false, SeqCst);
        None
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

    fn must_move(&self) -> bool {
        self.is_dedicated() != self.wants_dedicated()
    }

    /// Waits until the connection has moved to the thread where it belongs.
    ///
    /// No waker is registered: `Pending` makes [`Self::run`] move the connection and poll it again.
    /// So call this method only from a request that is polled as part of the connection's own
    /// future, as with HTTP/1.
    pub(crate) async fn settled(&self) {
        poll_fn(|_| {
            if self.must_move() {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }

    /// Runs the connection in the calling task or on `dedicated`, as its requests demand.
    pub(crate) async fn run<F>(
        self: Arc<Self>,
        dedicated: &DedicatedThread,
        mut connection: Pin<Box<F>>,
    ) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        loop {
            let use_dedicated = self.wants_dedicated();
            self.is_dedicated.store(use_dedicated, SeqCst);
            let serving = self.clone().poll_until_move(connection);
            let outcome = if use_dedicated {
                dedicated.run(serving).await
            } else {
                serving.await
            };
            match outcome {
                Outcome::Finished(output) => return output,
                Outcome::MustMove(unfinished) => connection = unfinished,
            }
        }
    }

    /// Polls `connection` until it finishes, or until it must move.
    async fn poll_until_move<F: Future>(
        self: Arc<Self>,
        mut connection: Pin<Box<F>>,
    ) -> Outcome<F::Output, F> {
        let output_if_finished = poll_fn(|context| match connection.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if self.must_move() => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        })
        .await;
        match output_if_finished {
            Some(output) => Outcome::Finished(output),
            None => Outcome::MustMove(connection),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: bool = true;
    const CONCURRENT: bool = false;

    #[tokio::test(start_paused = true)]
    async fn only_infrequent_renewals_on_an_otherwise_idle_connection_get_the_dedicated_thread() {
        const SUCCEEDS: bool = true;
        const FAILS: bool = false;
        const DEDICATED: bool = true;
        const WORKERS: bool = false;
        let placement = Placement::default();
        let lease = &*format!("{LEASES}node-1");
        // The rows are successive requests on one connection. The last column is where the
        // connection belongs during and after the request.
        #[rustfmt::skip] // a table
        let requests = [
            (0, "PATCH", lease, ALONE, FAILS, (WORKERS, WORKERS)),
            (1000, "PATCH", lease, CONCURRENT, SUCCEEDS, (WORKERS, WORKERS)),
            (1000, "PATCH", lease, ALONE, SUCCEEDS, (WORKERS, DEDICATED)),
            // A failed renewal does not move the connection back.
            (1000, "PUT", lease, ALONE, FAILS, (DEDICATED, DEDICATED)),
            // A renewal within `MIN_INTERVAL` does.
            (10, "PATCH", lease, ALONE, SUCCEEDS, (WORKERS, WORKERS)),
            (1000, "PATCH", lease, ALONE, SUCCEEDS, (WORKERS, DEDICATED)),
            // These requests are not renewals.
            (1000, "GET", lease, ALONE, SUCCEEDS, (WORKERS, WORKERS)),
            (1000, "PATCH", "/api/v1/nodes/a", ALONE, SUCCEEDS, (WORKERS, WORKERS)),
        ];
        for (pause_ms, method, path, is_alone, succeeds, expected) in requests {
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
            let request = Request::builder().method(method).uri(path).body(());
            let arrival = placement.arrive(&request.unwrap(), is_alone);
            let during = placement.wants_dedicated();
            if succeeds && let Some(arrival) = arrival {
                placement.renewed(arrival);
            }
            let found = (during, placement.wants_dedicated());
            assert_eq!(found, expected, "{method} {path} after {pause_ms} ms");
        }
    }

    #[tokio::test]
    async fn a_request_that_arrives_during_a_renewal_keeps_the_connection_on_the_workers() {
        let placement = Placement::default();
        let renewal = Request::patch(format!("{LEASES}node-1")).body(()).unwrap();
        let arrival = placement.arrive(&renewal, ALONE).unwrap();
        placement.arrive(&Request::new(()), CONCURRENT);
        placement.renewed(arrival);
        assert!(!placement.wants_dedicated());
    }
}
