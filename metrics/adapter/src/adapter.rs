//! Lists the current custom and external metrics, and evaluates their queries. The *rules*, in
//! prometheus-adapter's format, say which series become metrics. The series come either from
//! Prometheus, or from the nodes, which scrape their pods.
//!
//! The leader collects the nodes' series every 15 seconds, but only the series that queries have
//! used. A query that needs other series triggers an extra round of collection, and waits for it.
//!
//! A *family* is the series of one namespace with the same name and label names. Applying the rules
//! to all families yields the `MetricRegistry`, which is the list of metrics.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use caravel_scrape::wire::{Family, Monitored};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::promql::{BadQuery, Query, Value};
use crate::{Gathered, MetricRegistry, Prometheus, PrometheusError, Rules, TooMany};

/// How long a query waits for the nodes to send series that no query has used before.
const NEW_SERIES_WAIT: Duration = Duration::from_secs(10);
/// The minimum time between the extra scrape rounds that such queries trigger.
const EXTRA_ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// How often the list of series is fetched from Prometheus.
const RELIST_PERIOD: Duration = Duration::from_secs(60);
/// An adapter's clock starts at this value. Its times are unsigned, and must also cover samples
/// that the nodes took before this process started.
const CLOCK_START: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error(transparent)]
    Bad(#[from] BadQuery),
    #[error(transparent)]
    TooMany(#[from] TooMany),
    #[error(transparent)]
    Prometheus(#[from] PrometheusError),
    #[error("not every node has reported these series yet; try again in a few seconds")]
    NotYet,
    #[error("the metric has more series than the namespace's limits allow")]
    TooLarge,
}

/// Why the list of the series in Prometheus is not available.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ListError {
    #[error("Prometheus has not been queried yet")]
    NotYet,
    #[error(transparent)]
    Prometheus(Arc<PrometheusError>),
}

pub struct Adapter {
    pub rules: Rules,
    source: SeriesSource,
    began: Instant,
    cached_registry: Mutex<Option<CachedRegistry>>,
}

struct CachedRegistry {
    registry: Arc<MetricRegistry>,
    /// The version of the nodes' families that it was built from. Prometheus has no such version.
    version: Option<u64>,
}

enum SeriesSource {
    Nodes(Box<Nodes>),
    Prometheus(Prometheus, RwLock<FamilyList>),
}

/// The series in Prometheus, or the error of listing them.
type FamilyList = Result<Vec<Family>, ListError>;

/// The series that were gathered from the nodes, and the means to request more.
pub struct Nodes {
    pub(crate) gathered: RwLock<Gathered>,
    /// Notified whenever a node has responded to a request for its series, or has failed to.
    pub(crate) node_responded: Notify,
    /// Triggers an extra scrape round of all nodes.
    extra_round: Arc<Notify>,
    last_extra_round: Mutex<Option<Instant>>,
}

impl Adapter {
    /// Creates an adapter that evaluates queries over the nodes' series. The adapter notifies
    /// `extra_round` when the task that collects the series should run an extra round.
    pub fn of_nodes(rules: Rules, extra_round: Arc<Notify>) -> Self {
        Self::new(
            rules,
            SeriesSource::Nodes(Box::new(Nodes {
                gathered: RwLock::default(),
                node_responded: Notify::new(),
                extra_round,
                last_extra_round: Mutex::default(),
            })),
        )
    }

    pub fn of_prometheus(rules: Rules, prometheus: Prometheus) -> Self {
        let listed = Err(ListError::NotYet);
        Self::new(
            rules,
            SeriesSource::Prometheus(prometheus, RwLock::new(listed)),
        )
    }

    fn new(rules: Rules, source: SeriesSource) -> Self {
        Self {
            rules,
            source,
            began: Instant::now(),
            cached_registry: Mutex::default(),
        }
    }

    /// Returns `None` if the source is Prometheus.
    pub fn nodes(&self) -> Option<&Nodes> {
        match &self.source {
            SeriesSource::Nodes(nodes) => Some(nodes),
            SeriesSource::Prometheus(..) => None,
        }
    }

    /// Converts `time` to milliseconds on this adapter's clock.
    pub(crate) fn clock_ms(&self, time: Instant) -> u64 {
        let since = (time.saturating_duration_since(self.began) + CLOCK_START).as_millis();
        u64::try_from(since).unwrap_or(u64::MAX)
    }

    /// Returns the metrics that currently exist. The result is cached until the source's list of
    /// families changes.
    ///
    /// # Errors
    /// Prometheus has not returned its list of series yet.
    pub fn registry(&self) -> Result<Arc<MetricRegistry>, ListError> {
        let mut cached = self.cached_registry.lock();
        let (version, registry) = match &self.source {
            SeriesSource::Nodes(nodes) => {
                let gathered = nodes.gathered.read();
                let version = Some(gathered.families.version());
                if let Some(cached) = cached.as_ref()
                    && cached.version == version
                {
                    return Ok(cached.registry.clone());
                }
                // Rebuild the registry, reusing the namespaces that have not changed.
                let outdated: Option<&MetricRegistry> =
                    cached.as_ref().map(|cached| &*cached.registry);
                let registry = MetricRegistry::of_nodes(&self.rules, &gathered.families, outdated);
                (version, registry)
            }
            SeriesSource::Prometheus(_, listed) => {
                // `Self::follow` clears the cache whenever it has fetched a new list.
                if let Some(cached) = cached.as_ref() {
                    return Ok(cached.registry.clone());
                }
                let listed = listed.read();
                let families = listed.as_ref().map_err(ListError::clone)?;
                let registry = MetricRegistry::new(&self.rules, families.iter());
                (None, registry)
            }
        };
        let registry = Arc::new(registry);
        *cached = Some(CachedRegistry {
            registry: registry.clone(),
            version,
        });
        Ok(registry)
    }

    /// Evaluates a PromQL query. The query counts toward the limits of `namespace`, which is empty
    /// for a cluster-wide query.
    ///
    /// # Errors
    /// The query is invalid, or the source cannot supply all its series. A partial result would be
    /// a wrong value, so none is returned.
    pub async fn query(&self, namespace: &str, text: &str) -> Result<Value, QueryError> {
        let nodes = match &self.source {
            SeriesSource::Prometheus(prometheus, _) => return Ok(prometheus.query(text).await?),
            SeriesSource::Nodes(nodes) => nodes,
        };
        let query = Query::parse(text)?;
        // `wants` names the series that the query reads. The query can be evaluated once every node
        // has been asked for them. If they are new, the loop triggers an extra round and waits.
        let wants = query.wants();
        let deadline = Instant::now() + NEW_SERIES_WAIT;
        loop {
            // Subscribe before the check below, so that no response in between is missed.
            let node_responded = nodes.node_responded.notified();
            let now = self.clock_ms(Instant::now());
            // Register the series. They are numbered as they are first wanted, and `serial` is the
            // highest number among this query's. This may block, because an evaluation on another
            // thread can hold the lock for a long time.
            let serial =
                caravel_host::blocking(|| nodes.gathered.write().want(namespace, &wants, now))?;
            {
                let gathered = nodes.gathered.read();
                if gathered.all_nodes_reached(serial) {
                    // A size limit may have kept some of the values from being collected.
                    if wants.iter().any(|want| gathered.is_partial(want, now)) {
                        return Err(QueryError::TooLarge);
                    }
                    return caravel_host::blocking(|| gathered.evaluate(&query, now))
                        .ok_or(QueryError::TooLarge);
                }
            }
            if Instant::now() >= deadline {
                return Err(QueryError::NotYet);
            }
            nodes.request_extra_round();
            let _ = timeout_at(
                deadline.min(Instant::now() + EXTRA_ROUND_INTERVAL),
                node_responded,
            )
            .await;
        }
    }

    /// Periodically refreshes the list of series if the source is Prometheus. Never returns.
    pub async fn follow(&self) {
        let SeriesSource::Prometheus(prometheus, families) = &self.source else {
            return std::future::pending().await;
        };
        let selectors: Vec<&str> = self
            .rules
            .selectors()
            .into_iter()
            .map(|(text, _)| text.as_str())
            .collect();
        loop {
            let listed = prometheus.families(&selectors).await;
            // The warning is shown until this value is dropped, at the end of the iteration.
            let _warning = listed.as_ref().err().map(|error| {
                Warning::problem(
                    format!("custom metrics are not available: {error}"),
                    "check prometheus-url, its CA and its token",
                )
            });
            match listed {
                Ok(found) => {
                    *families.write() = Ok(found);
                    *self.cached_registry.lock() = None;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot list the metrics in Prometheus");
                    // Keep an older list if there is one.
                    let mut families = families.write();
                    if families.is_err() {
                        *families = Err(ListError::Prometheus(Arc::new(error)));
                    }
                }
            }
            tokio::time::sleep(RELIST_PERIOD).await;
        }
    }
}

impl Nodes {
    /// Sets the endpoints that ServiceMonitors and PodMonitors select, by node. Each node receives
    /// its endpoints in the next round of collection.
    pub fn monitor(&self, endpoints: HashMap<String, Vec<Monitored>>) {
        self.gathered.write().monitored = endpoints;
    }

    fn request_extra_round(&self) {
        let mut last = self.last_extra_round.lock();
        if last.is_none_or(|last| last.elapsed() >= EXTRA_ROUND_INTERVAL) {
            *last = Some(Instant::now());
            self.extra_round.notify_waiters();
        }
    }
}
