//! Finds the pod endpoints that ServiceMonitors and PodMonitors select, and passes them to the
//! custom metrics adapter, which tells the nodes to scrape them. Problems with a monitor are
//! reported as Events.

use caravel_adapter::Adapter;
use caravel_controllers::EventRecord;
use caravel_monitors::Monitors;
use caravel_store::Store;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep};

use super::spawn;

const PERIOD: Duration = Duration::from_secs(5);
/// The interval at which a lasting problem is reported again, because Events expire after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1800);
const IDENTITY: &str = "system:apiserver";

pub(super) struct Monitoring {
    store: Store,
    adapter: Arc<Adapter>,
    events: Sender<EventRecord>,
    monitors: Monitors,
    /// When each problem was last reported, by the monitor's UID and the message.
    reported: HashMap<(Option<String>, String), Instant>,
}

impl Monitoring {
    pub fn new(store: Store, adapter: Arc<Adapter>, events: Sender<EventRecord>) -> Self {
        Self {
            store,
            adapter,
            events,
            monitors: Monitors::default(),
            reported: HashMap::new(),
        }
    }

    pub async fn follow(mut self) {
        loop {
            sleep(PERIOD).await;
            self.refresh().await;
        }
    }

    /// Updates the nodes' scrape targets, and reports the problems (`findings`). A finding is
    /// either an endpoint that is not scraped (`skipped`), or a monitor's field that is ignored.
    pub async fn refresh(&mut self) {
        let _stall_guard = caravel_supervisor::busy();
        // `nodes` is `None` if an external Prometheus does the scraping, and so handles monitors.
        let Some(nodes) = self.adapter.nodes() else {
            return;
        };
        // Match the monitors with pods on a blocking thread, which hands `monitors` back.
        let selected = spawn::select(std::mem::take(&mut self.monitors), self.store.snapshot());
        let (monitors, selection) = match selected.await {
            Ok(selected) => selected,
            Err(error) => return tracing::error!(%error, "monitors were not matched with pods"),
        };
        self.monitors = monitors;
        caravel_host::blocking(|| nodes.monitor(selection.targets_by_node));
        // Rebuild `reported`, so that findings that no longer occur are forgotten.
        let reported_before = std::mem::take(&mut self.reported);
        for (monitor_ref, finding) in selection.findings {
            // If the cluster has a Prometheus, the monitors were probably written for it. Ignored
            // fields are then not reported, and a skipped endpoint gets only a Normal Event.
            if selection.has_prometheus && !finding.skipped {
                continue;
            }
            let key = (monitor_ref.uid.clone(), finding.message.clone());
            let recent = reported_before
                .get(&key)
                .filter(|reported_at| reported_at.elapsed() < REPEAT_INTERVAL);
            if let Some(reported_at) = recent {
                self.reported.insert(key, *reported_at);
                continue;
            }
            let record = if selection.has_prometheus {
                let message = format!("by the built-in custom metrics only: {}", finding.message);
                EventRecord::normal(monitor_ref, IDENTITY, "NotScraped", message)
            } else if finding.skipped {
                EventRecord::warning(monitor_ref, IDENTITY, "NotScraped", finding.message)
            } else {
                EventRecord::normal(monitor_ref, IDENTITY, "FieldIgnored", finding.message)
            };
            // If the channel is full, the next refresh tries again.
            if self.events.try_send(record).is_ok() {
                self.reported.insert(key, Instant::now());
            }
        }
    }
}
