//! Lets the autoscaler, which runs on the control plane's leader, react to a sharp rise in a
//! Service's traffic without waiting for the next scrape (ADR 62). Two loops run concurrently:
//!
//! - `forward_reports` passes the Ingress proxy's load reports to `LoadReports`, where the leader
//!   polls for them. It also queues the Services whose load has risen.
//! - `measure` samples the counters of those Services' namespaces twice, one second apart. Such a
//!   *measurement* gives the leader a current rate.
//!
//! A load report has three lists:
//!
//! - `risen` has the Services whose traffic has risen sharply since the last report.
//! - `in_use` has the Services that can scale to zero and have had a recent request. `is_waiting`
//!   says whether requests are waiting for such a Service to get a pod.
//! - `busy` has the IP addresses of the pods that have had open requests for a second.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use caravel_api::ObjectName;
use caravel_ingress_rules::traffic::Traffic;
use caravel_scrape::changes::{MAX_ITEMS, Object, ServiceInUse};
use caravel_scrape::rise::{MEASURED_TICKS, TICK};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::ingress::Proxy;
use super::reports::LoadReports;

/// The delay between two reads of the proxy's report.
const READ_DELAY: Duration = Duration::from_millis(5);
/// The delay between two reads while no proxy is running.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time between the two samples of a measurement, which is one second.
const MEASUREMENT_TIME: Duration = TICK.saturating_mul(MEASURED_TICKS);
/// The pause after a namespace's measurement, in which the namespace is not sampled. It limits the
/// number of samples, and a rate over a shorter time would be noise.
const MIN_INTERVAL: Duration = Duration::from_secs(4);

/// The Services whose load has risen and that wait for a measurement.
#[derive(Default)]
pub(crate) struct TrafficRises {
    queue: Mutex<BTreeSet<ObjectName>>,
    service_queued: Notify,
    /// When the last measurement began, for each namespace that was measured recently.
    measurement_starts: Mutex<BTreeMap<String, Instant>>,
}

impl TrafficRises {
    /// Whether the namespace is being measured, or its measurement ended less than `MIN_INTERVAL`
    /// ago.
    pub fn was_just_measured(&self, namespace: &str) -> bool {
        let measurement_starts = self.measurement_starts.lock();
        let next_allowed = |began: &Instant| *began + MEASUREMENT_TIME + MIN_INTERVAL;
        measurement_starts
            .get(namespace)
            .is_some_and(|began| next_allowed(began) > Instant::now())
    }

    /// Forwards the proxy's reports, and queues the Services whose load has risen. Never returns.
    pub async fn forward_reports(&self, proxy: &Proxy, reports: &LoadReports) {
        loop {
            // Read the proxy only while a leader is polling. A poll can also select pods whose CPU
            // usage is to be watched, but traffic is reported without any.
            let needs_selected_pods = false;
            reports.wait_for_interest(needs_selected_pods).await;
            let load = proxy.load().await;
            let pause = if load.is_some() {
                READ_DELAY
            } else {
                RETRY_DELAY
            };
            let load = load.unwrap_or_default();
            let in_use = load
                .in_use
                .into_iter()
                .map(|(service, is_waiting)| ServiceInUse {
                    namespace: service.namespace,
                    name: service.name,
                    is_waiting,
                });
            // `changes` is the response to the leader's next poll.
            reports.add(|changes| {
                changes.in_use = in_use.collect();
                changes.busy = load.busy.iter().map(ToString::to_string).collect();
            });
            if !load.risen.is_empty() {
                let mut queue = self.queue.lock();
                let free_slots = MAX_ITEMS.saturating_sub(queue.len());
                queue.extend(load.risen.into_iter().take(free_slots));
                self.service_queued.notify_one();
            }
            sleep(pause).await;
        }
    }

    /// Measures the queued Services, and passes each sample to `store_sample`. Never returns.
    pub async fn measure(
        &self,
        proxy: &Proxy,
        reports: &LoadReports,
        store_sample: impl Fn(Vec<Traffic>),
    ) {
        loop {
            if self.queue.lock().is_empty() {
                self.service_queued.notified().await;
            }
            // A Service stays in the queue until its namespace may be measured again.
            let is_due = |service: &ObjectName| !self.was_just_measured(&service.namespace);
            let due = BTreeSet::from_iter(self.queue.lock().extract_if(.., is_due));
            if due.is_empty() {
                sleep(TICK).await;
                continue;
            }
            let namespaces =
                BTreeSet::from_iter(due.iter().map(|service| service.namespace.clone()));
            // Mark the namespaces as being measured, and forget old measurements.
            {
                let mut measurement_starts = self.measurement_starts.lock();
                measurement_starts.retain(|_, began| began.elapsed() < 2 * MIN_INTERVAL);
                measurement_starts.extend(
                    namespaces
                        .iter()
                        .map(|namespace| (namespace.clone(), Instant::now())),
                );
            }
            let sample = || async {
                let mut traffic = proxy.traffic().await;
                traffic.retain(|counters| namespaces.contains(&counters.namespace));
                traffic
            };
            // Take the two samples of the measurement.
            store_sample(sample().await);
            sleep(MEASUREMENT_TIME).await;
            let traffic = sample().await;
            let has_risen = |counters: &&Traffic| {
                due.contains(&ObjectName::new(&counters.namespace, &counters.service))
            };
            let risen_objects =
                BTreeSet::from_iter(traffic.iter().filter(has_risen).flat_map(objects));
            store_sample(traffic);
            // Tell the leader which objects have new samples.
            reports.add(|changes| changes.objects.extend(risen_objects));
        }
    }
}

/// The objects through which an autoscaler can refer to this traffic.
fn objects(traffic: &Traffic) -> [Object; 2] {
    let route = match &traffic.route {
        Some(route) if route.is_grpc => ("GRPCRoute", &route.name.name),
        Some(route) => ("HTTPRoute", &route.name.name),
        None => ("Ingress", &traffic.ingress),
    };
    [("Service", &traffic.service), route].map(|(kind, name)| Object {
        namespace: traffic.namespace.clone(),
        kind: kind.to_owned(),
        name: name.clone(),
    })
}
