//! Scrapes the nodes' metrics while this server is the leader, and serves the resource, custom and
//! external metrics APIs from them. A *round* is one scrape of all nodes, and the [`Gatherer`] runs
//! the rounds.

mod changes;
mod inventory;
mod monitoring;
mod spawn;

use crate::config::{ClusterSettings, Component, MetricsConfig};
use anyhow::{Context, Result};
use caravel_adapter::{Adapter, PodSeries, Prometheus, Rules, Source};
use caravel_api::{Kind, Revision};
use caravel_apiserver::{ComputedApi, target};
use caravel_controllers::autoscaling::{Signals, Timelines};
use caravel_controllers::{Executor, engine::recorder};
use caravel_exporter::warnings::Warning;
use caravel_gather::{Dialer, EndpointHandler, Gatherer, Node, Progress};
use caravel_metrics_api::{CustomMetrics, ExternalMetrics, ResourceMetrics};
use caravel_store::{Entry, Epoch, Store};
use caravel_supervisor::{TaskEnded, Tasks};
use caravel_usage::Usages;
use k8s_openapi::api::core::v1::Node as NodeObject;
use monitoring::Monitoring;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// The scraped metrics, shared by the gatherer and the APIs.
#[derive(Clone)]
pub(crate) struct Gathering {
    store: Store,
    /// Whether the first round has finished, so that the APIs have data.
    progress: Arc<Progress>,
    /// The CPU and memory usage of nodes and pods.
    usages: Arc<Usages>,
    adapter: Arc<Adapter>,
    /// Notifying this starts an extra round, for example when a query needs series that have not
    /// been scraped yet.
    extra_round: Arc<Notify>,
    timelines: Arc<Timelines>,
    signals: Arc<Signals>,
}

impl Gathering {
    /// # Errors
    /// The metrics rules are invalid (the error names the line), or the Prometheus address is
    /// invalid.
    pub(crate) fn new(store: Store, config: &MetricsConfig) -> Result<Self> {
        let extra_round = Arc::new(Notify::new());
        Ok(Self {
            store,
            progress: Arc::default(),
            usages: Arc::default(),
            adapter: Arc::new(adapter(config, extra_round.clone())?),
            extra_round,
            timelines: Arc::default(),
            signals: Arc::default(),
        })
    }

    /// The history in which the autoscaler records its decisions.
    pub(crate) fn timelines(&self) -> Arc<Timelines> {
        self.timelines.clone()
    }

    /// The adapter that evaluates queries of custom metrics.
    pub(crate) fn adapter(&self) -> Arc<Adapter> {
        self.adapter.clone()
    }

    /// The signals that notify the autoscaler of changes in load.
    pub(crate) fn signals(&self) -> Arc<Signals> {
        self.signals.clone()
    }

    /// The API groups that are served from the scraped metrics.
    pub(crate) fn apis(&self, settings: &ClusterSettings) -> Vec<Arc<dyn ComputedApi>> {
        let custom = |group| CustomMetrics {
            group,
            store: self.store.clone(),
            adapter: self.adapter.clone(),
            progress: self.progress.clone(),
        };
        let mut apis: Vec<Arc<dyn ComputedApi>> = Vec::new();
        if settings.is_enabled(Component::MetricsServer) {
            apis.push(Arc::new(ResourceMetrics {
                store: self.store.clone(),
                usages: self.usages.clone(),
                progress: self.progress.clone(),
            }));
        }
        if settings.is_enabled(Component::CustomMetrics) {
            apis.push(Arc::new(custom(CustomMetrics::GROUP)));
            // The same API is also served under its former group name.
            apis.push(Arc::new(custom(CustomMetrics::OLDER)));
            apis.push(Arc::new(ExternalMetrics {
                adapter: self.adapter.clone(),
                progress: self.progress.clone(),
            }));
        }
        apis
    }

    /// The metrics endpoints that every round scrapes on each node.
    fn handlers(&self) -> Vec<Arc<dyn EndpointHandler>> {
        let mut handlers: Vec<Arc<dyn EndpointHandler>> = vec![self.usages.clone()];
        let store_inventory = Arc::new(inventory::StoreInventory {
            store: self.store.clone(),
            cache: Default::default(),
        });
        if let Some(series) = PodSeries::of(&self.adapter, store_inventory) {
            handlers.push(Arc::new(series));
        }
        handlers
    }

    /// Scrapes the nodes during `epoch`, one term of this server as the leader. Dropping the future
    /// discards the scraped metrics.
    pub(crate) async fn run(
        self,
        executor: Arc<dyn Executor>,
        dialer: Dialer,
        epoch: Epoch,
    ) -> TaskEnded {
        let gatherer = Gatherer {
            handlers: self.handlers(),
            dialer,
            progress: self.progress,
            extra_round: self.extra_round,
            listener: Some(Arc::new(changes::LoadChanges {
                store: self.store.clone(),
                usages: self.usages,
                signals: self.signals,
            })),
        };
        let mut tasks = Tasks::default();
        let events = recorder::start(&mut tasks, &self.store, executor, epoch);
        let mut monitoring = Monitoring::new(self.store.clone(), self.adapter.clone(), events);
        // Evaluate the ServiceMonitors and PodMonitors before the first round. Each round tells the
        // nodes which pod endpoints to scrape, and a node discards the samples of all other
        // endpoints.
        monitoring.refresh().await;
        tasks.spawn("monitors", monitoring.follow());
        // If the metrics come from Prometheus, `follow` periodically refreshes the list of series.
        let adapter = self.adapter;
        tasks.spawn("prometheus", async move { adapter.follow().await });
        // The gatherer runs in this future and not in its own task, so it has certainly stopped
        // before the next term starts a new gatherer.
        tokio::select! {
            never = gatherer.run(node_lister(&self.store)) => match never {},
            ended = tasks.first_end() => ended,
        }
    }
}

/// Builds the adapter that evaluates queries of custom metrics.
///
/// # Errors
/// See [`Gathering::new`].
pub(crate) fn adapter(config: &MetricsConfig, extra_round: Arc<Notify>) -> Result<Adapter> {
    let source = match config.prometheus {
        Some(_) => Source::Prometheus,
        None => Source::Nodes,
    };
    let rules = match &config.rules {
        None => Rules::defaults(source),
        Some(file) => {
            let operation = || format!("read the metrics rules {}", file.display());
            let text = caravel_yaml::read_file(file).with_context(operation)?;
            let rules = Rules::parse(&text, source).with_context(operation)?;
            if rules.selectors().is_empty() {
                let message = format!(
                    "{} has no rules, so no custom metrics are served",
                    file.display()
                );
                Warning::notice(message, "omit metrics-rules for the default rules")
                    .until_restart();
            }
            rules
        }
    };
    Ok(match &config.prometheus {
        Some(prometheus) => Adapter::of_prometheus(rules, Prometheus::new(prometheus)?),
        None => Adapter::of_nodes(rules, extra_round),
    })
}

impl MetricsConfig {
    /// Validates the configuration, including the files that it names.
    ///
    /// # Errors
    /// The error that would stop a server at its start.
    pub fn check(&self) -> Result<()> {
        adapter(self, Arc::default()).map(drop)
    }
}

/// Returns a function that lists the nodes to scrape. Each `Node` is a scrape target with its
/// address. The function decodes only the `NodeObject`s that have changed since its last call.
fn node_lister(store: &Store) -> impl FnMut() -> Vec<Node> + Send + use<> {
    let store = store.clone();
    let mut known: BTreeMap<String, (Revision, Option<Node>)> = BTreeMap::new();
    move || {
        let snapshot = store.snapshot();
        let entries = snapshot.list(&NodeObject::resource_type().prefix(None));
        let mut previous = std::mem::take(&mut known);
        caravel_host::blocking(|| {
            for entry in entries {
                let name = entry.meta.name.clone();
                let node = match previous.remove(&name) {
                    Some((revision, node)) if revision == entry.revision => node,
                    _ => scrape_target(entry),
                };
                known.insert(name, (entry.revision, node));
            }
        });
        known
            .values()
            .filter_map(|(_, node)| node.clone())
            .collect()
    }
}

/// `None` for a node that has not reported its address yet.
fn scrape_target(entry: &Arc<Entry>) -> Option<Node> {
    let object = entry
        .decode::<NodeObject>()
        .inspect_err(|error| tracing::error!(%error, "a node cannot be read"))
        .ok()?;
    target(&object).ok()
}
