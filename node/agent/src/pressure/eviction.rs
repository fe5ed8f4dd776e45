//! Node-pressure eviction: sets the pressure conditions, reclaims what no pod needs, then evicts pods one at a time.
//!
//! Follows `pkg/kubelet/eviction`.

pub(crate) mod admission;
mod measure;
pub(crate) mod policy;
mod pressure;
mod rank;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::pod::logs;
use crate::pressure::image_collection::Collector;
use crate::spawn::blocking;
use crate::status::events::Kind;
use crate::status::termination::{Cause, Demand, IMMEDIATE, Termination};
use policy::Signal;
use pressure::{History, Shortage};

const PERIOD: Duration = Duration::from_secs(10);
/// How long an evicted pod may take to release its resources before the next one is evicted.
const CLEANUP: Duration = Duration::from_secs(30);

struct Manager {
    context: Arc<NodeContext>,
    images: Arc<Collector>,
    node: Node,
    history: History,
    /// The UID of the pod that was evicted last, when, and whether by a soft threshold.
    last: Option<(String, Instant, bool)>,
}

/// Until the daemon stops.
pub(crate) async fn keep(context: Arc<NodeContext>, images: Arc<Collector>, node: Node) {
    let shutdown = context.shutdown.clone();
    let mut manager = Manager {
        context,
        images,
        node,
        history: History::default(),
        last: None,
    };
    let work = async {
        loop {
            manager.synchronize().await;
            tokio::time::sleep(PERIOD).await;
        }
    };
    shutdown.run_until_cancelled(Box::pin(work)).await;
}

impl Manager {
    async fn synchronize(&mut self) {
        let mut due = self.observe();
        if !self.context.pods.are_known() {
            return;
        }
        let mut resources: Vec<_> = due.iter().map(|it| it.signal.resource()).collect();
        resources.sort_unstable();
        resources.dedup();
        for resource in resources {
            let message = format!("Attempting to reclaim {resource}");
            (self.context.events).node(&self.node, Kind::Warning, "EvictionThresholdMet", message);
        }
        if due.iter().any(|shortage| shortage.signal.is_disk()) {
            self.reclaim_disk(&due).await;
            due = self.observe();
            while self.release_kept_logs(&due).await {
                due = self.observe();
            }
            self.delete_logs(&due, |_| true).await;
            due = self.observe();
        }
        for shortage in due {
            if self.is_waiting(shortage) || self.evict_one(shortage).await {
                return;
            }
        }
    }

    fn observe(&mut self) -> Vec<Shortage> {
        let (config, now) = (&self.context.config, Instant::now());
        let levels = caravel_host::blocking(|| measure::node_levels(config));
        let due = self.history.observe(&config.eviction, &levels, now);
        let pressures = self.history.pressures(config.eviction.transition, now);
        (self.context.health)
            .send_if_modified(|it| std::mem::replace(&mut it.pressures, pressures) != pressures);
        due
    }

    /// Deletes the logs of evicted pods, the writable layers of exited containers, and unused images.
    async fn reclaim_disk(&self, due: &[Shortage]) {
        let context = &self.context;
        let frees = |path| (due.iter()).any(|it| measure::is_measured_by(context, it.signal, path));
        self.delete_logs(due, |reason| reason == Some("Evicted"))
            .await;
        if frees(&context.config.data_dir) {
            if let Err(error) = context.runtime.prune().await {
                tracing::warn!(%error, "exited containers not collected");
            }
            self.images.delete_unused(context).await;
        }
    }

    /// Deletes half of the kept logs if that helps. False if it does not, or none are left.
    async fn release_kept_logs(&self, due: &[Shortage]) -> bool {
        let directory = &self.context.config.data_dir;
        let logs = self.context.kept_logs.clone();
        (due.iter()).any(|it| measure::is_measured_by(&self.context, it.signal, directory))
            && blocking(move || logs.archive.release_half()).await
    }

    /// Deletes the logs of the terminated pods that `selects` accepts by their `status.reason`, if that helps.
    async fn delete_logs(&self, due: &[Shortage], selects: fn(Option<&str>) -> bool) {
        let logs = &self.context.config.pod_logs;
        if !due
            .iter()
            .any(|it| measure::is_measured_by(&self.context, it.signal, logs))
        {
            return;
        }
        let context = self.context.clone();
        blocking(move || {
            for view in context.pods.list() {
                let reason = view.pod.status.as_ref().and_then(|it| it.reason.as_deref());
                if view.cleaned
                    && selects(reason)
                    && logs::log_directory(&context, &view.pod).exists()
                {
                    logs::remove_all(&context, &view.pod);
                }
            }
        })
        .await;
    }

    /// Whether the last eviction has yet to take effect. A hard threshold does not wait for a soft eviction.
    fn is_waiting(&self, shortage: Shortage) -> bool {
        self.last.as_ref().is_some_and(|(uid, at, soft)| {
            let view = self.context.pods.by_uid(uid).filter(|view| !view.cleaned);
            view.is_some_and(|view| match soft {
                true => shortage.soft && (view.runs || at.elapsed() < CLEANUP),
                false => at.elapsed() < CLEANUP,
            })
        })
    }

    async fn evict_one(&mut self, shortage: Shortage) -> bool {
        let Shortage { signal, soft, .. } = shortage;
        let grace = match self.context.config.eviction.max_pod_grace {
            _ if !soft => IMMEDIATE,
            ..0 => i64::MAX,
            limit => limit.max(IMMEDIATE),
        };
        let mut candidates = measure::candidates(&self.context, signal).await;
        // A pod that cannot be stopped must not be selected for ever.
        candidates.retain(|one| {
            let demands = self.context.demands.borrow();
            demands.get(&one.uid).is_none_or(|it| it.grace() > grace)
        });
        let Some(victim) = rank::first(candidates) else {
            return false;
        };
        let show = |amount: i64| match signal {
            Signal::Memory | Signal::NodeFs | Signal::ImageFs => format!("{}Ki", amount / 1024),
            _ => amount.to_string(),
        };
        let message = format!(
            "The node was low on resource: {}. Threshold quantity: {}, available: {}. The pod was using {}, request is {}.",
            signal.resource(),
            show(shortage.threshold),
            show(shortage.available),
            show(victim.used),
            show(victim.requested)
        );
        crate::metrics::count(&crate::metrics::METRICS.evictions, &[signal.name()]);
        tracing::warn!(uid = victim.uid, signal = signal.name(), "evicting a pod");
        let termination = Termination {
            cause: Cause::NodePressure,
            message,
            grace,
        };
        self.context
            .demand(&victim.uid, Demand::Terminate(termination));
        self.last = Some((victim.uid, Instant::now(), soft));
        true
    }
}
