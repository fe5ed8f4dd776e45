//! Deduplicates concurrent upstream queries, like Go's `singleflight`.
//!
//! A *flight* is one query to an upstream nameserver. All clients that ask the same question over
//! the same transport share its result. This also breaks a forwarding loop: if a nameserver
//! forwards a query back to this server, the query is sent at most once over each transport, and
//! then joins a running flight.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::cache::Entry;
use crate::message::{Question, Transport};

/// The answer, if the query got one.
type Outcome = Option<Arc<Entry>>;
type Flight = Arc<OnceCell<Outcome>>;
/// The key includes the transport, because a UDP flight may get a truncated answer, which is
/// useless to a TCP client.
type Key = (Question, Transport);

/// The running flights, each with the number of queries that wait for it.
#[derive(Default)]
pub(crate) struct Flights(Mutex<HashMap<Key, (Flight, usize)>>);

/// One query's wait for a flight. Dropping this guard removes the flight if the flight has
/// completed, or if no other query waits for it.
struct Waiter<'a> {
    flights: &'a Flights,
    key: Key,
    flight: Flight,
}

impl Flights {
    /// Waits for the question's flight, and runs `fetch` if no flight is running. If the query that
    /// runs `fetch` is cancelled, the next waiter takes over.
    pub async fn join(
        &self,
        question: &Question,
        transport: Transport,
        fetch: impl Future<Output = Outcome>,
    ) -> Outcome {
        let key = (question.clone(), transport);
        let flight = {
            let mut flights = self.0.lock();
            let (flight, waiters) = flights.entry(key.clone()).or_default();
            *waiters += 1;
            flight.clone()
        };
        let waiter = Waiter {
            flights: self,
            key,
            flight,
        };
        waiter.flight.get_or_init(|| fetch).await.clone()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut flights = self.flights.0.lock();
        // The map may already hold a newer flight for the same question.
        if let Some((flight, waiters)) = flights.get_mut(&self.key)
            && Arc::ptr_eq(flight, &self.flight)
        {
            *waiters -= 1;
            if *waiters == 0 || flight.initialized() {
                flights.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use hickory_proto::rr::{Name, RecordType};

    use super::*;
    use crate::message::Transport::{Tcp, Udp};

    #[tokio::test]
    async fn the_next_waiter_takes_over_from_a_cancelled_query_and_no_flight_remains() {
        let flights = Flights::default();
        let question = Question::new(Name::root(), RecordType::A);
        let mut first = Box::pin(flights.join(&question, Udp, std::future::pending()));
        let mut second = Box::pin(flights.join(&question, Udp, async { None }));
        // `now_or_never` polls once. The first query starts the flight, and the second joins it.
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none());
        drop(first);
        second.await;
        // A third query starts a new flight, and is cancelled without a successor.
        let third = flights.join(&question, Udp, std::future::pending());
        assert!(third.now_or_never().is_none());
        assert!(flights.0.lock().is_empty());
    }

    #[tokio::test]
    async fn a_tcp_query_does_not_join_a_udp_flight() {
        let flights = Flights::default();
        let question = Question::new(Name::root(), RecordType::A);
        let mut over_udp = Box::pin(flights.join(&question, Udp, std::future::pending()));
        assert!((&mut over_udp).now_or_never().is_none());
        // The UDP flight never completes, so the TCP query can complete only by its own fetch.
        let over_tcp = flights.join(&question, Tcp, async { None });
        assert!(over_tcp.now_or_never().is_some());
    }
}
