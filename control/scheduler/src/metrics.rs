//! The `scheduler_*` series, with upstream's names, labels and buckets (`pkg/scheduler/metrics`).
//! They never affect a scheduling decision.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use caravel_api::ObjectName;
use caravel_controllers::engine::progress;
use caravel_exporter::prometheus::{Gauge, Histogram, HistogramVec, IntCounter, IntCounterVec};
use caravel_exporter::{Families, NO_LABELS, doubling};
use tokio::time::Instant;

use crate::config::profile::Profile;
use crate::engine::queue::{ACTIVE, BACKOFF, Queue, UNSCHEDULABLE};

/// Pods with at least this many attempts share one label value.
const MANY_ATTEMPTS: u32 = 15;

pub struct Metrics {
    pub families: Families,
    /// Counts the runs and panics of the scheduling loop.
    pub progress: Arc<progress::Progress>,
    pending: [Gauge; 4],
    incoming: IntCounterVec,
    attempts: IntCounterVec,
    attempt_duration: HistogramVec,
    pod_attempts: Histogram,
    pod_duration: HistogramVec,
    extension_points: HistogramVec,
    pub(crate) algorithm: Histogram,
    pub(crate) preemptions: IntCounter,
    pub(crate) victims: Histogram,
}

impl Default for Metrics {
    fn default() -> Self {
        let mut families = Families::default();
        let pending = families.gauge(
            "scheduler_pending_pods",
            "Pods in each scheduling queue.",
            &["queue"],
        );
        Self {
            progress: Arc::default(),
            pending: [ACTIVE, BACKOFF, UNSCHEDULABLE, "gated"]
                .map(|queue| pending.with_label_values(&[queue])),
            incoming: families.counter(
                "scheduler_queue_incoming_pods_total",
                "Pods that an event moved into a queue.",
                &["queue", "event"],
            ),
            attempts: families.counter(
                "scheduler_schedule_attempts_total",
                "Scheduling attempts by result.",
                &["profile", "result"],
            ),
            attempt_duration: families.histogram(
                "scheduler_scheduling_attempt_duration_seconds",
                "Duration of an attempt, including the binding.",
                &["profile", "result"],
                &doubling(0.001, 15),
            ),
            pod_attempts: families
                .histogram(
                    "scheduler_pod_scheduling_attempts",
                    "Attempts that a bound pod needed.",
                    NO_LABELS,
                    &doubling(1.0, 5),
                )
                .with_label_values(NO_LABELS),
            pod_duration: families.histogram(
                "scheduler_pod_scheduling_sli_duration_seconds",
                "Time from a pod's entry into the queue to its binding.",
                &["attempts"],
                &doubling(0.01, 20),
            ),
            extension_points: families.histogram(
                "scheduler_framework_extension_point_duration_seconds",
                "Duration of all plugins of an extension point.",
                &["extension_point", "profile", "status"],
                &doubling(0.0001, 12),
            ),
            algorithm: families
                .histogram(
                    "scheduler_scheduling_algorithm_duration_seconds",
                    "Duration of the search for a node.",
                    NO_LABELS,
                    &doubling(0.001, 15),
                )
                .with_label_values(NO_LABELS),
            preemptions: families
                .counter(
                    "scheduler_preemption_attempts_total",
                    "Searches for pods to preempt.",
                    NO_LABELS,
                )
                .with_label_values(NO_LABELS),
            victims: families
                .histogram(
                    "scheduler_preemption_victims",
                    "Pods that a preemption selected.",
                    NO_LABELS,
                    &doubling(1.0, 7),
                )
                .with_label_values(NO_LABELS),
            families,
        }
    }
}

impl Metrics {
    pub(crate) fn extension_point(&self, point: &str, profile: &str, status: &str, began: Instant) {
        let series = self
            .extension_points
            .with_label_values(&[point, profile, status]);
        series.observe(began.elapsed().as_secs_f64());
    }
}

/// Records the metrics of one scheduler's pending pods. Dropping the tracker resets the queue
/// gauges to zero.
#[derive(Default)]
pub(crate) struct Tracker {
    pub metrics: Arc<Metrics>,
    /// The pods that a scheduling gate holds back.
    pub gated: HashSet<ObjectName>,
    pods: HashMap<ObjectName, PodAttempts>,
}

/// The scheduling attempts of one pending pod.
struct PodAttempts {
    queued: Instant,
    attempts: u32,
    /// The profile and the start of an attempt that has no result yet.
    current: Option<(Arc<Profile>, Instant)>,
}

impl Tracker {
    pub fn queued(&mut self, pod: &ObjectName) {
        self.pods.entry(pod.clone()).or_insert(PodAttempts {
            queued: Instant::now(),
            attempts: 0,
            current: None,
        });
    }

    /// Records the start of an attempt. An attempt that continues after the extenders have
    /// responded is not counted again.
    pub fn begin(&mut self, pod: &ObjectName, profile: &Arc<Profile>) {
        if let Some(tracked) = self
            .pods
            .get_mut(pod)
            .filter(|tracked| tracked.current.is_none())
        {
            tracked.attempts += 1;
            tracked.current = Some((profile.clone(), Instant::now()));
        }
    }

    /// Records an attempt's result. Only the first result of an attempt counts.
    pub fn finish(&mut self, pod: &ObjectName, result: &str) {
        if let Some((profile, began)) = self
            .pods
            .get_mut(pod)
            .and_then(|tracked| tracked.current.take())
        {
            let labels = [profile.name.as_str(), result];
            self.metrics.attempts.with_label_values(&labels).inc();
            let duration = self.metrics.attempt_duration.with_label_values(&labels);
            duration.observe(began.elapsed().as_secs_f64());
        }
    }

    pub fn bound(&mut self, pod: &ObjectName) {
        let Some(tracked) = self
            .pods
            .get(pod)
            .filter(|tracked| tracked.current.is_some())
        else {
            return;
        };
        let attempts = match tracked.attempts {
            MANY_ATTEMPTS.. => format!("{MANY_ATTEMPTS}+"),
            few => few.to_string(),
        };
        let duration = self.metrics.pod_duration.with_label_values(&[attempts]);
        duration.observe(tracked.queued.elapsed().as_secs_f64());
        self.metrics.pod_attempts.observe(tracked.attempts.into());
        self.finish(pod, "scheduled");
    }

    pub fn shrink(&mut self) {
        self.pods.shrink_to_fit();
    }

    pub fn forget(&mut self, pod: &ObjectName) {
        self.pods.remove(pod);
    }

    /// Updates the gauges of the queues' lengths, and counts the pods that have entered each queue
    /// since the last call.
    pub fn publish(&self, queue: &mut Queue) {
        let lengths = queue.lengths().into_iter().chain([self.gated.len()]);
        for (gauge, length) in self.metrics.pending.iter().zip(lengths) {
            gauge.set(length as f64);
        }
        for (labels, count) in queue.take_arrivals() {
            self.metrics
                .incoming
                .with_label_values(&labels)
                .inc_by(count);
        }
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        for gauge in &self.metrics.pending {
            gauge.set(0.0);
        }
    }
}
