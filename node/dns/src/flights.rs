//! Deduplicates concurrent upstream queries, like Go's `singleflight`.
//!
//! A *flight* is one query to an upstream nameserver. All clients that ask the same question share
//! its result. This also breaks a forwarding loop: if a nameserver forwards a query back to this
//! server, the forwarded query joins the running flight instead of being sent again.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::cache::Entry;
use crate::message::Question;

/// The answer, if the query got one.
type Outcome = Option<Arc<Entry>>;
type Flight = Arc<OnceCell<Outcome>>;

/// The running flights by question, each with the number of queries that wait for it.
#[derive(Default)]
pub(crate) struct Flights(Mutex<HashMap<Question, (Flight, usize)>>);

/// One query's wait for a flight. Dropping this guard removes the flight if the flight has
/// completed, or if no other query waits for it.
struct Waiter<'a> {
    flights: &'a Flights,
    question: &'a Question,
    flight: Flight,
}

impl Flights {
    /// Waits for the question's flight, and runs `fetch` if no flight is running. If the query that
    /// runs `fetch` is cancelled, the next waiter takes over.
    pub async fn join(&self, question: &Question, fetch: impl Future<Output = Outcome>) -> Outcome {
        let flight = {
            let mut flights = self.0.lock();
            let (flight, waiters) = flights.entry(question.clone()).or_default();
            *waiters += 1;
            flight.clone()
        };
        let waiter = Waiter {
            flights: self,
            question,
            flight,
        };
        waiter.flight.get_or_init(|| fetch).await.clone()
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut flights = self.flights.0.lock();
        // The map may already hold a newer flight for the same question.
        if let Some((flight, waiters)) = flights.get_mut(self.question)
            && Arc::ptr_eq(flight, &self.flight)
        {
            *waiters -= 1;
            if *waiters == 0 || flight.initialized() {
                flights.remove(self.question);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use hickory_proto::rr::{Name, RecordType};

    use super::*;

    #[tokio::test]
    async fn the_next_waiter_takes_over_from_a_cancelled_query_and_no_flight_remains() {
        let flights = Flights::default();
        let question = Question::new(Name::root(), RecordType::A);
        let mut first = Box::pin(flights.join(&question, std::future::pending()));
        let mut second = Box::pin(flights.join(&question, async { None }));
        // `now_or_never` polls once. The first query starts the flight, and the second joins it.
        assert!((&mut first).now_or_never().is_none());
        assert!((&mut second).now_or_never().is_none());
        drop(first);
        second.await;
        // A third query starts a new flight, and is cancelled without a successor.
        let third = flights.join(&question, std::future::pending());
        assert!(third.now_or_never().is_none());
        assert!(flights.0.lock().is_empty());
    }
}
