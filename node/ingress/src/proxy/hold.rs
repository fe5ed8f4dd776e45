//! Holds the requests for a Service that its autoscaler has scaled to zero, until a pod accepts
//! connections (ADR 62).
//!
//! A [`Load`] is the shared state of one Service port, with its current pods and its waiting
//! requests. If the Service scales to zero, a waiting request makes the autoscaler scale it up.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use caravel_host::shares::Pool;
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use crate::telemetry::load::{Load, Loads};

/// The most held requests in total, and per Service port. The limits leave most of the proxy's
/// connections free for other requests.
const MAX_HELD: usize = 2048;
const MAX_HELD_OF_SERVICE: u64 = 1024;
/// The longest hold, regardless of the route's timeout.
const LONGEST_HOLD: Duration = Duration::from_secs(300);
/// The bounds of the delay between connection attempts to a pod that is ready but does not listen
/// yet. The delay is an eighth of the time waited so far.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(2);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Full,
    TimedOut,
    /// The Service has no pods, and is no longer scaled up on request.
    NoEndpoints,
}

impl Refusal {
    pub fn page(self) -> (StatusCode, &'static str) {
        match self {
            Self::Full => (
                StatusCode::SERVICE_UNAVAILABLE,
                "too many requests are waiting for this service to start\n",
            ),
            Self::TimedOut => (
                StatusCode::GATEWAY_TIMEOUT,
                "the service was scaled to zero and did not start in time\n",
            ),
            Self::NoEndpoints => (StatusCode::SERVICE_UNAVAILABLE, "no endpoints available\n"),
        }
    }
}

pub(crate) struct Queue {
    pub loads: Arc<Loads>,
    /// One permit for each held request, shared fairly between namespaces. If the pool is full, a
    /// new request revokes a permit of the namespace that has the most, unless that is its own.
    held: Pool<String>,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            loads: Arc::default(),
            held: Pool::new(MAX_HELD),
        }
    }
}

impl Queue {
    /// Waits until a pod accepts connections, and returns the pods. `accepts` tries to connect to
    /// one of the pods. That is needed because a pod without a readiness probe is ready before it
    /// listens.
    pub async fn hold<F: Future<Output = bool>>(
        &self,
        load: &Load,
        max_wait: Duration,
        accepts: impl Fn(Arc<[SocketAddr]>) -> F,
    ) -> Result<Arc<[SocketAddr]>, Refusal> {
        // The request counts as waiting while this guard lives.
        let Some(_waiting) = self.loads.wait(load, MAX_HELD_OF_SERVICE) else {
            return Err(Refusal::Full);
        };
        let permit = self.held.take(load.service.namespace.clone(), 1);
        let permit = permit.map_err(|_| Refusal::Full)?;
        let max_wait = max_wait.min(LONGEST_HOLD);
        tokio::select! {
            () = permit.revoked() => Err(Refusal::Full),
            pods = timeout(max_wait, listening(load, accepts)) => pods.unwrap_or(Err(Refusal::TimedOut)),
        }
    }
}

/// Waits until the Service has pods and one of them accepts connections.
async fn listening<F: Future<Output = bool>>(
    load: &Load,
    accepts: impl Fn(Arc<[SocketAddr]>) -> F,
) -> Result<Arc<[SocketAddr]>, Refusal> {
    // Only one request probes. The others wait for this lock, in their order of arrival.
    let _probe = load.probe.lock().await;
    let mut changes = load.pods.subscribe();
    let mut ready_since = None;
    loop {
        let pods = changes.borrow_and_update().clone();
        // Wait for the autoscaler to start a pod, unless no autoscaler will.
        if pods.addresses.is_empty() {
            if !pods.scales_to_zero {
                return Err(Refusal::NoEndpoints);
            }
            _ = changes.changed().await;
            continue;
        }
        // No probe is needed for an ordinary Service, or after an earlier probe has succeeded.
        if !pods.scales_to_zero || load.is_listening.load(SeqCst) {
            return Ok(pods.addresses);
        }
        // Probe once, and back off after a failure. A change of the pods interrupts both.
        let waited = ready_since.get_or_insert_with(Instant::now).elapsed();
        let attempt = async {
            if accepts(pods.addresses.clone()).await {
                load.is_listening.store(true, SeqCst);
            } else {
                sleep((waited / 8).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY)).await;
            }
        };
        tokio::select! {
            biased;
            _ = changes.changed() => {}
            () = attempt => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caravel_api::ObjectName;
    use futures::future::join_all;
    use std::future::ready;
    use std::sync::atomic::AtomicU32;

    const MINUTE: Duration = Duration::from_secs(60);
    const SCALES_TO_ZERO: bool = true;

    fn scaled_to_zero(namespace: &str) -> Arc<Load> {
        let load = Load::of(&ObjectName::new(namespace, "web"));
        load.set_pods(SCALES_TO_ZERO, &[]);
        load
    }

    fn pod() -> SocketAddr {
        ([192, 0, 2, 1], 80).into()
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_until_a_ready_pod_listens_and_only_one_probes() {
        let (queue, load, probes) = (Queue::default(), scaled_to_zero("a"), AtomicU32::new(0));
        // The fourth probe succeeds.
        let accepts = |_| ready(probes.fetch_add(1, SeqCst) == 3);
        let requests = join_all((0..100).map(|_| queue.hold(&load, MINUTE, accepts)));
        let scale_up = async {
            sleep(MINUTE / 2).await;
            assert!(queue.loads.has_new_waiter.load(SeqCst));
            load.set_pods(SCALES_TO_ZERO, &[pod()]);
        };
        let (results, ()) = tokio::join!(requests, scale_up);
        assert_eq!(results, vec![Ok([pod()].into()); 100]);
        assert_eq!(probes.load(SeqCst), 4);
        assert_eq!(load.waiting.load(SeqCst), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn held_requests_fail_when_scaling_from_zero_is_turned_off() {
        let (queue, load) = (Queue::default(), scaled_to_zero("a"));
        let disable = async {
            sleep(MINUTE / 2).await;
            load.set_pods(!SCALES_TO_ZERO, &[]);
        };
        let (result, ()) = tokio::join!(queue.hold(&load, MINUTE, |_| ready(true)), disable);
        assert_eq!(result, Err(Refusal::NoEndpoints));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_flood_to_a_service_scaled_to_zero_does_not_starve_other_namespaces() {
        let (queue, other) = (Queue::default(), scaled_to_zero("other"));
        let flooded = [(); 4].map(|()| scaled_to_zero("flooded"));
        let hold = |load| queue.hold(load, MINUTE, |_| ready(true));
        // Each of four Services gets 2,500 requests. The first two reach their own limit of 1,024,
        // and together fill the queue.
        let flood = join_all((0..10_000).map(|number| hold(&flooded[number / 2500])));
        let neighbour = async {
            sleep(MINUTE / 4).await;
            let waiting = flooded.each_ref().map(|load| load.waiting.load(SeqCst));
            assert_eq!(waiting, [1024, 1024, 0, 0]);
            let scale_up = async {
                sleep(MINUTE / 4).await;
                other.set_pods(SCALES_TO_ZERO, &[pod()]);
            };
            tokio::join!(hold(&other), scale_up).0
        };
        let (results, neighbour) = tokio::join!(flood, neighbour);
        assert!(neighbour.is_ok());
        let count = |refusal| {
            results
                .iter()
                .filter(|result| **result == Err(refusal))
                .count()
        };
        // The neighbour has displaced one of the 2,048 held requests.
        assert_eq!(count(Refusal::TimedOut), 2047);
        assert_eq!(count(Refusal::Full), 10_000 - 2047);
        assert_eq!(queue.held.used(), 0);
    }
}
