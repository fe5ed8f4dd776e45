//! Rules and their source together: which metrics exist now, and what a query comes to now.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use caravel_exporter::warnings::Warning;
use caravel_scrape::wire::{Family, Monitored};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::promql::{BadQuery, Query, Value};
use crate::{Catalogue, Gathered, Prometheus, PrometheusError, Rules, TooMany};

/// How long a query waits until nodes have told what nobody asked them for before.
const PATIENCE: Duration = Duration::from_secs(10);
/// How often nodes are asked out of turn, all such queries together.
const HURRY: Duration = Duration::from_secs(1);
/// How often a Prometheus is asked what it has.
const RELIST: Duration = Duration::from_secs(60);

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

pub struct Adapter {
    pub rules: Rules,
    source: From,
    began: Instant,
    /// As of some version of what is known.
    catalogue: Mutex<Option<(u64, Arc<Catalogue>)>>,
}

enum From {
    Nodes(Box<Nodes>),
    Prometheus(Prometheus, RwLock<Listed>),
}

/// What a Prometheus has, or why that is not known.
type Listed = Result<Vec<Family>, String>;

/// What nodes tell, and how they are asked for more of it.
pub struct Nodes {
    pub(crate) gathered: RwLock<Gathered>,
    /// Some node has answered.
    pub(crate) heard: Notify,
    /// Asks every node at once, out of turn.
    hurry: Arc<Notify>,
    hurried: Mutex<Option<Instant>>,
}

impl Adapter {
    /// `hurry` is heeded by whoever asks the nodes.
    pub fn of_nodes(rules: Rules, hurry: Arc<Notify>) -> Self {
        Self::new(
            rules,
            From::Nodes(Box::new(Nodes {
                gathered: RwLock::default(),
                heard: Notify::new(),
                hurry,
                hurried: Mutex::default(),
            })),
        )
    }

    pub fn of_prometheus(rules: Rules, prometheus: Prometheus) -> Self {
        let listed = Err("Prometheus has not been queried yet".to_owned());
        Self::new(rules, From::Prometheus(prometheus, RwLock::new(listed)))
    }

    fn new(rules: Rules, source: From) -> Self {
        Self {
            rules,
            source,
            began: Instant::now(),
            catalogue: Mutex::default(),
        }
    }

    /// None where a Prometheus is asked instead.
    pub fn nodes(&self) -> Option<&Nodes> {
        match &self.source {
            From::Nodes(nodes) => Some(nodes),
            From::Prometheus(..) => None,
        }
    }

    /// Milliseconds on this adapter's own clock.
    pub(crate) fn at(&self, time: Instant) -> u64 {
        let since = time.saturating_duration_since(self.began).as_millis();
        u64::try_from(since).unwrap_or(u64::MAX)
    }

    /// The metrics that there are.
    ///
    /// # Errors
    /// Why the source has not told yet.
    pub fn catalogue(&self) -> Result<Arc<Catalogue>, String> {
        let mut made = self.catalogue.lock();
        let fresh = match &self.source {
            From::Nodes(nodes) => {
                let gathered = nodes.gathered.read();
                let version = gathered.families.version();
                match &*made {
                    Some((known, catalogue)) if *known == version => {
                        return Ok(catalogue.clone());
                    }
                    made => {
                        let before = made.as_ref().map(|(_, before)| &**before);
                        (
                            version,
                            Catalogue::of_nodes(&self.rules, &gathered.families, before),
                        )
                    }
                }
            }
            // Made anew whenever the list is.
            From::Prometheus(_, families) => match &*made {
                Some((_, catalogue)) => return Ok(catalogue.clone()),
                None => (
                    0,
                    Catalogue::new(
                        &self.rules,
                        families.read().as_ref().map_err(Clone::clone)?.iter(),
                    ),
                ),
            },
        };
        let catalogue = Arc::new(fresh.1);
        *made = Some((fresh.0, catalogue.clone()));
        Ok(catalogue)
    }

    /// `namespace` is the one that the query is for, and whose limits it counts towards; empty for the whole cluster.
    ///
    /// # Errors
    /// What keeps the source from a whole answer: half a one would be a wrong value.
    pub async fn query(&self, namespace: &str, text: &str) -> Result<Value, QueryError> {
        let nodes = match &self.source {
            From::Prometheus(prometheus, _) => return Ok(prometheus.query(text).await?),
            From::Nodes(nodes) => nodes,
        };
        let query = Query::parse(text)?;
        let wants = query.wants();
        let until = Instant::now() + PATIENCE;
        loop {
            let heard = nodes.heard.notified();
            let now = self.at(Instant::now());
            // An evaluation on another thread may hold the lock for long.
            let serial =
                caravel_host::blocking(|| nodes.gathered.write().want(namespace, &wants, now))?;
            {
                let gathered = nodes.gathered.read();
                if gathered.has(serial) {
                    if wants.iter().any(|want| gathered.is_partial(want, now)) {
                        return Err(QueryError::TooLarge);
                    }
                    return caravel_host::blocking(|| gathered.evaluate(&query, now))
                        .ok_or(QueryError::TooLarge);
                }
            }
            if Instant::now() >= until {
                return Err(QueryError::NotYet);
            }
            nodes.hurry();
            let _ = timeout_at(until.min(Instant::now() + HURRY), heard).await;
        }
    }

    /// Refreshes the list of a Prometheus's metrics, if that is the source. Never returns.
    pub async fn follow(&self) {
        let From::Prometheus(prometheus, families) = &self.source else {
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
            let _warning = listed.as_ref().err().map(|error| {
                Warning::problem(
                    format!("custom metrics are not available: {error}"),
                    "check prometheus-url, its CA and its token",
                )
            });
            match listed {
                Ok(found) => {
                    *families.write() = Ok(found);
                    *self.catalogue.lock() = None;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot list the metrics in Prometheus");
                    // An older list is better than none.
                    let mut families = families.write();
                    if families.is_err() {
                        *families = Err(error.to_string());
                    }
                }
            }
            tokio::time::sleep(RELIST).await;
        }
    }
}

impl Nodes {
    /// Sets the pages that each node reads for monitors, from its next round on.
    pub fn monitor(&self, pages: HashMap<String, Vec<Monitored>>) {
        self.gathered.write().monitored = pages;
    }

    fn hurry(&self) {
        let mut last = self.hurried.lock();
        if last.is_none_or(|last| last.elapsed() >= HURRY) {
            *last = Some(Instant::now());
            self.hurry.notify_waiters();
        }
    }
}
