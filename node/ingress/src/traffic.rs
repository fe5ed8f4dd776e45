//! Counts each Ingress's and each route's requests to each of its Services, and gives the counts to the node's daemon.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use caravel_api::ObjectName;
use caravel_ingress_rules::traffic::{SOCKET, Traffic};
use http::StatusCode;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;
use tokio::time::Instant;

const WITHIN: Duration = Duration::from_secs(2);
/// How long a request for a Service without ready pods counts as in flight.
const REFUSED_IN_FLIGHT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Counter {
    received: AtomicU64,
    requests: [AtomicU64; 5],
    micros: AtomicU64,
    in_flight: Mutex<Integral>,
}

/// Unlike a gauge, it misses no request between two samples.
#[derive(Default)]
struct Integral {
    open: u32,
    /// The sum of all requests' durations, up to `until`.
    total: Duration,
    until: Option<Instant>,
}

impl Integral {
    fn advance(&mut self) -> &mut Self {
        let now = Instant::now();
        if let Some(until) = self.until.replace(now) {
            self.total += (now - until) * self.open;
        }
        self
    }
}

/// A request is in flight until this is dropped.
pub(crate) struct InFlight(Arc<Counter>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.lock().advance().open -= 1;
    }
}

/// A request that is counted when this is dropped. Without a response, its client has left, which is nginx's status 499.
pub(crate) struct Arrival<'a> {
    counter: &'a Counter,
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
        let class = usize::from(self.status / 100).clamp(1, 5);
        let micros = self.at.elapsed().as_micros() as u64;
        self.counter.requests[class - 1].fetch_add(1, Relaxed);
        self.counter.micros.fetch_add(micros, Relaxed);
    }
}

impl Counter {
    pub fn begin(self: &Arc<Self>) -> InFlight {
        self.in_flight.lock().advance().open += 1;
        InFlight(self.clone())
    }

    /// Overload can make every pod unready. The requests that are then refused at once must not look like an idle Service.
    pub fn refused(&self) {
        self.in_flight.lock().total += REFUSED_IN_FLIGHT;
    }

    pub fn arrival(&self, at: Instant) -> Arrival<'_> {
        self.received.fetch_add(1, Relaxed);
        Arrival {
            counter: self,
            at,
            status: 499,
        }
    }

    pub fn read(&self, ingress: &ObjectName, service: &str) -> Traffic {
        Traffic {
            namespace: ingress.namespace.clone(),
            ingress: ingress.name.clone(),
            route: None,
            service: service.to_owned(),
            received: self.received.load(Relaxed),
            requests: self.requests.each_ref().map(|it| it.load(Relaxed)),
            seconds: self.micros.load(Relaxed) as f64 / 1e6,
            in_flight_seconds: self.in_flight.lock().advance().total.as_secs_f64(),
        }
    }
}

/// Takes the path over from an earlier proxy. Never returns if that fails.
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

/// Never returns.
pub(crate) async fn serve(run_dir: &Path, read: impl Fn() -> Vec<Traffic>) {
    let listener = bind(&run_dir.join(SOCKET)).await;
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            tokio::time::sleep(WITHIN).await;
            continue;
        };
        let json = caravel_threads::blocking(|| serde_json::to_vec(&read())).unwrap_or_default();
        _ = tokio::time::timeout(WITHIN, stream.write_all(&json)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_in_flight_count_while_they_are_open() {
        let counter = Arc::<Counter>::default();
        let after = async |seconds| {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            let traffic = counter.read(&ObjectName::default(), "");
            traffic.in_flight_seconds as u32
        };
        let first = counter.begin();
        assert_eq!(after(2).await, 2);
        let second = counter.begin();
        assert_eq!(after(3).await, 8);
        drop((first, second));
        assert_eq!(after(9).await, 8);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_counts_also_if_its_client_gives_up() {
        let counter = Counter::default();
        for patience in [2, 9] {
            let request = async {
                let arrival = counter.arrival(Instant::now());
                tokio::time::sleep(Duration::from_secs(4)).await;
                arrival.answered(StatusCode::OK);
            };
            _ = tokio::time::timeout(Duration::from_secs(patience), request).await;
        }
        let traffic = counter.read(&ObjectName::default(), "");
        assert_eq!(
            (traffic.requests, traffic.seconds as u32),
            ([0, 1, 0, 1, 0], 6)
        );
    }
}
