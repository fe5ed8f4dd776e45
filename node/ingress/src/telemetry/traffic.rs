//! Counts the requests from each Ingress or route to each of its Services, and serves the counts to
//! the node's daemon.
//!
//! A *counter* holds the total for one pair of an Ingress or route and a Service. Each worker
//! thread counts in its own *tally* of that counter, so that workers do not contend for a lock.
//!
//! A request gets its worker's tally from `Tallies::of`, and counts itself through the guards
//! `Arrival` and `InFlight`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use caravel_api::ObjectName;
use caravel_ingress_rules::traffic::{SOCKET, Traffic};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;
use tokio::time::Instant;

const SOCKET_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request for a Service without ready pods counts as in flight.
const REFUSED_IN_FLIGHT: Duration = Duration::from_secs(1);

/// The request counts of one Ingress or route to one Service.
#[derive(Default)]
pub(crate) struct Counter(Mutex<CounterState>);

#[derive(Default)]
struct CounterState {
    /// The total of the tallies that `Tallies::merge_idle` has removed.
    merged: Counts,
    /// The workers' current tallies.
    tallies: Vec<Arc<Tally>>,
}

/// One worker's tallies, keyed by the memory address of their counter. Each entry keeps its counter
/// alive, so the address cannot be reused.
#[derive(Default)]
pub(crate) struct Tallies(Mutex<BTreeMap<usize, CounterTally>>);

type CounterTally = (Arc<Counter>, Arc<Tally>);

#[derive(Default)]
pub(crate) struct Tally(Mutex<TallyState>);

#[derive(Clone, Copy, Default)]
struct Counts {
    /// The requests that have arrived, including those without a response yet.
    received: u64,
    /// The responses by status class, from 1xx to 5xx.
    requests: [u64; 5],
    /// The total time until the response headers, in microseconds.
    micros: u64,
    /// The sum of all requests' durations. Its rate of growth is the average concurrency. Unlike a
    /// gauge, it includes the requests that begin and end between two samples.
    in_flight: Duration,
}

#[derive(Default)]
struct TallyState {
    counts: Counts,
    /// The number of requests in flight.
    open: u32,
    /// The time up to which `counts.in_flight` is summed.
    until: Option<Instant>,
}

impl Counts {
    fn add(&mut self, tally: &Tally) {
        let other = {
            let mut state = tally.0.lock();
            state.accrue_in_flight();
            state.counts
        };
        self.received += other.received;
        self.requests = std::array::from_fn(|class| self.requests[class] + other.requests[class]);
        self.micros += other.micros;
        self.in_flight += other.in_flight;
    }
}

impl TallyState {
    /// Adds the time since the last call to `in_flight`, once for each open request. For example,
    /// two requests that are open for 3 s add 6 s. Call this before every change of `open`.
    fn accrue_in_flight(&mut self) {
        let now = Instant::now();
        if let Some(until) = self.until.replace(now) {
            self.counts.in_flight += (now - until) * self.open;
        }
    }
}

/// A guard that counts a request as in flight until the guard is dropped.
pub(crate) struct InFlight(Arc<Tally>);

impl Drop for InFlight {
    fn drop(&mut self) {
        let Self(tally) = self;
        let mut state = tally.0.lock();
        state.accrue_in_flight();
        state.open -= 1;
    }
}

/// A guard that records a request's status and latency when it is dropped. If the request has no
/// response by then, the client has disconnected, which counts as nginx's status 499.
pub(crate) struct Arrival<'a> {
    tally: &'a Tally,
    at: Instant,
    status: u16,
}

impl Arrival<'_> {
    pub fn answered(mut self, status: StatusCode) {
        self.status = status.as_u16();
    }
}

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        let counts = &mut self.tally.0.lock().counts;
        let class = usize::from(self.status / 100).clamp(1, 5);
        counts.requests[class - 1] += 1;
        counts.micros += self.at.elapsed().as_micros() as u64;
    }
}

impl Tally {
    pub fn begin(self: &Arc<Self>) -> InFlight {
        let mut state = self.0.lock();
        state.accrue_in_flight();
        state.open += 1;
        drop(state);
        InFlight(self.clone())
    }

    /// Counts a request that was refused for lack of ready pods as briefly in flight. Overload can
    /// make every pod unready, and the Service must not then look idle to an autoscaler.
    pub fn refused(&self) {
        self.0.lock().counts.in_flight += REFUSED_IN_FLIGHT;
    }

    pub fn arrival(&self, at: Instant) -> Arrival<'_> {
        self.0.lock().counts.received += 1;
        Arrival {
            tally: self,
            at,
            status: 499,
        }
    }
}

impl Tallies {
    pub fn of(&self, counter: &Arc<Counter>) -> Arc<Tally> {
        let mut tallies = self.0.lock();
        let (_, tally) = tallies
            .entry(Arc::as_ptr(counter).addr())
            .or_insert_with(|| {
                let tally = Arc::<Tally>::default();
                // Register the new tally with its counter, so that `Counter::read` includes it.
                counter.0.lock().tallies.push(tally.clone());
                (counter.clone(), tally)
            });
        tally.clone()
    }

    /// Merges the tallies without open requests into their counters, so that an idle route takes no
    /// memory in the workers.
    pub fn merge_idle(&self) {
        self.0.lock().retain(|_, (counter, tally)| {
            // This map and the counter hold one reference each.
            let is_in_use = Arc::strong_count(tally) > 2;
            if !is_in_use {
                let CounterState { merged, tallies } = &mut *counter.0.lock();
                merged.add(tally);
                tallies.retain(|other| !Arc::ptr_eq(other, tally));
                tallies.shrink_to_fit();
            }
            is_in_use
        });
    }
}

impl Counter {
    pub fn read(&self, ingress: &ObjectName, service: &str) -> Traffic {
        let state = self.0.lock();
        let mut counts = state.merged;
        for tally in &state.tallies {
            counts.add(tally);
        }
        Traffic {
            namespace: ingress.namespace.clone(),
            ingress: ingress.name.clone(),
            route: None,
            service: service.to_owned(),
            received: counts.received,
            requests: counts.requests,
            seconds: counts.micros as f64 / 1e6,
            in_flight_seconds: counts.in_flight.as_secs_f64(),
        }
    }
}

/// Binds a Unix socket, replacing any socket that an earlier proxy has left. If binding fails, this
/// function logs a warning and never returns.
pub(crate) async fn bind(path: &Path) -> UnixListener {
    _ = std::fs::remove_file(path);
    match UnixListener::bind(path) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::warn!(%error, path = %path.display(), "Ingresses have no metrics on this node");
            std::future::pending().await
        }
    }
}

/// Writes the counts as JSON to each client of the socket. Never returns.
pub(crate) async fn serve(run_dir: &Path, read: impl Fn() -> Vec<Traffic>) {
    let listener = bind(&run_dir.join(SOCKET)).await;
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(SOCKET_TIMEOUT).await;
            continue;
        };
        let json = caravel_host::blocking(|| serde_json::to_vec(&read())).unwrap_or_default();
        _ = tokio::time::timeout(SOCKET_TIMEOUT, stream.write_all(&json)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_in_flight_count_while_they_are_open() {
        let counter = Arc::<Counter>::default();
        let workers = [Tallies::default(), Tallies::default()];
        let in_flight_after = async |seconds| {
            workers.iter().for_each(Tallies::merge_idle);
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            let traffic = counter.read(&ObjectName::default(), "");
            traffic.in_flight_seconds as u32
        };
        let first = workers[0].of(&counter).begin();
        assert_eq!(in_flight_after(2).await, 2);
        let second = workers[1].of(&counter).begin();
        // Two requests for 3 s add 6 s to the first 2 s.
        assert_eq!(in_flight_after(3).await, 8);
        drop((first, second));
        assert_eq!(in_flight_after(9).await, 8);
        // Both tallies have been merged.
        assert!(counter.0.lock().tallies.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_counted_even_if_its_client_disconnects() {
        let counter = Arc::<Counter>::default();
        let tally = Tallies::default().of(&counter);
        // The first client gives up after 2 s, which counts as a 4xx. The second client gets a
        // 200 after 4 s.
        for client_timeout in [2, 9] {
            let request = async {
                let arrival = tally.arrival(Instant::now());
                tokio::time::sleep(Duration::from_secs(4)).await;
                arrival.answered(StatusCode::OK);
            };
            _ = tokio::time::timeout(Duration::from_secs(client_timeout), request).await;
        }
        let traffic = counter.read(&ObjectName::default(), "");
        assert_eq!(
            (traffic.requests, traffic.seconds as u32),
            ([0, 1, 0, 1, 0], 6)
        );
    }
}
