//! Stores the samples of pods and of the Ingress proxy until the control plane's leader requests
//! them for custom metrics.
//!
//! The leader calls `series`, and that request keeps scraping going for `IDLE_TIMEOUT`. Meanwhile,
//! the scraper's loop adds the pods' samples to `windows`, and calls `sample_proxy` and `prune`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use caravel_ingress_rules::traffic::Traffic;
use caravel_scrape::Windows;
use caravel_scrape::wire::{Answer, Monitored, SeriesRequest};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{ingress, reports, traffic};

/// Scraping stops this long after the leader's last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) struct Recorder {
    /// The client that reads the Ingress proxy's traffic counters.
    pub ingress_proxy: ingress::Proxy,
    /// The changes in load that wait to be reported to the leader.
    pub reports: reports::LoadReports,
    /// Takes an extra sample of a namespace's traffic when that traffic has risen sharply.
    pub(super) traffic_rises: traffic::TrafficRises,
    last_proxy_sample: Mutex<ProxySample>,
    began: Instant,
    /// The recent samples of every series.
    pub(super) windows: Mutex<Windows>,
    last_request: Mutex<Option<Instant>>,
    /// The endpoints that ServiceMonitors and PodMonitors select, as the leader last sent them.
    pub(super) monitored: Mutex<Vec<Arc<Monitored>>>,
}

/// When the proxy was last sampled, and the namespaces that the proxy served then.
#[derive(Default)]
struct ProxySample {
    at: Option<Instant>,
    namespaces: BTreeSet<String>,
}

impl Recorder {
    pub fn new(node: &str, run_dir: &std::path::Path) -> Self {
        Self {
            ingress_proxy: ingress::Proxy::new(run_dir),
            reports: reports::LoadReports::default(),
            traffic_rises: traffic::TrafficRises::default(),
            last_proxy_sample: Mutex::default(),
            began: Instant::now(),
            windows: Mutex::new(Windows::new(node)),
            last_request: Mutex::new(None),
            monitored: Mutex::default(),
        }
    }

    /// Returns the series that the leader requests, and remembers the endpoints that it wants
    /// scraped.
    pub async fn series(&self, request: &SeriesRequest) -> Answer {
        self.sample_proxy(ingress::MAX_SAMPLE_AGE).await;
        *self.last_request.lock() = Some(Instant::now());
        *self.monitored.lock() = request.monitored.iter().cloned().map(Arc::new).collect();
        self.windows.lock().answer(request, self.now())
    }

    /// Samples the proxy's traffic, unless the last sample is younger than `max_age`.
    pub(super) async fn sample_proxy(&self, max_age: Duration) {
        {
            let last = &mut self.last_proxy_sample.lock().at;
            if last.is_some_and(|at| at.elapsed() < max_age) {
                return;
            }
            *last = Some(Instant::now());
        }
        let mut traffic = self.ingress_proxy.traffic().await;
        self.last_proxy_sample.lock().namespaces = traffic
            .iter()
            .map(|counters| counters.namespace.clone())
            .collect();
        // Skip the namespaces that `traffic_rises` has just sampled. A rate over so short a time
        // would be noise.
        traffic.retain(|counters| !self.traffic_rises.was_just_measured(&counters.namespace));
        self.record_traffic(traffic);
    }

    pub(super) fn record_traffic(&self, traffic: Vec<Traffic>) {
        for (source, samples) in ingress::samples(traffic) {
            if let Err(why) = self.windows.lock().record(source, self.now(), samples) {
                tracing::warn!(
                    why = why.to_string(),
                    "the metrics of a namespace's Ingresses are not kept"
                );
            }
        }
    }

    /// Drops the samples of endpoints that are no longer scrape targets, and of namespaces that the
    /// proxy no longer serves.
    pub(super) fn prune(&self, is_target: impl Fn(&str) -> bool) {
        let is_proxied = |namespace: &str| {
            self.last_proxy_sample.lock().namespaces.contains(namespace)
                || self.traffic_rises.was_just_measured(namespace)
        };
        // A key is either a scrape target's, or `ingress NAMESPACE` for the proxy's samples.
        self.windows.lock().retain(
            |key| {
                is_target(key)
                    || key
                        .strip_prefix(ingress::KEY_PREFIX)
                        .is_some_and(is_proxied)
            },
            self.now(),
        );
    }

    /// Whether the leader has requested samples recently, so that scraping should continue.
    pub(super) fn is_wanted(&self) -> bool {
        self.last_request
            .lock()
            .is_some_and(|at| at.elapsed() < IDLE_TIMEOUT)
    }

    /// The time of a sample: the milliseconds since this recorder was created.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}
