//! The metrics of the controllers' work queues, under upstream's names
//! (component-base/metrics/prometheus/workqueue).

use crate::{Families, MetricsError, Registry};
use prometheus::{Gauge, GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec};
use std::time::Duration;

/// The metrics of all queues in this process. Cheap to clone, and usable without registering.
#[derive(Clone, Debug)]
pub struct QueueMetrics {
    families: Families,
    depth: GaugeVec,
    adds: IntCounterVec,
    retries: IntCounterVec,
    work: HistogramVec,
    wait: HistogramVec,
    unfinished: GaugeVec,
    longest: GaugeVec,
}

/// The metrics of one queue. Dropping this value resets the queue's gauges to zero.
#[derive(Debug)]
pub struct QueueMetric {
    depth: Gauge,
    adds: IntCounter,
    retries: IntCounter,
    work: Histogram,
    wait: Histogram,
    unfinished: Gauge,
    longest: Gauge,
}

const BUCKETS: [f64; 10] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 1e-2, 1e-1, 1.0, 10.0];

impl Default for QueueMetrics {
    fn default() -> Self {
        let mut families = Families::default();
        let name = &["name"];
        Self {
            depth: families.gauge("workqueue_depth", "Current depth of workqueue", name),
            adds: families.counter(
                "workqueue_adds_total",
                "Total number of adds handled by workqueue",
                name,
            ),
            retries: families.counter(
                "workqueue_retries_total",
                "Total number of retries handled by workqueue",
                name,
            ),
            work: families.histogram(
                "workqueue_work_duration_seconds",
                "How long in seconds processing an item from workqueue takes.",
                name,
                &BUCKETS,
            ),
            wait: families.histogram(
                "workqueue_queue_duration_seconds",
                "Time that a key waits for a worker.",
                name,
                &BUCKETS,
            ),
            unfinished: families.gauge(
                "workqueue_unfinished_work_seconds",
                "Total age of the reconciles in progress.",
                name,
            ),
            longest: families.gauge(
                "workqueue_longest_running_processor_seconds",
                "Age of the oldest reconcile in progress.",
                name,
            ),
            families,
        }
    }
}

impl QueueMetrics {
    /// Adds the metrics to `registry`.
    ///
    /// # Errors
    /// The metrics are already registered.
    pub fn register(&self, registry: &Registry) -> Result<(), MetricsError> {
        registry.register(self.families.clone())
    }

    /// Returns the metrics of the queue with this name.
    #[must_use]
    pub fn of(&self, queue: &str) -> QueueMetric {
        let name = &[queue];
        QueueMetric {
            depth: self.depth.with_label_values(name),
            adds: self.adds.with_label_values(name),
            retries: self.retries.with_label_values(name),
            work: self.work.with_label_values(name),
            wait: self.wait.with_label_values(name),
            unfinished: self.unfinished.with_label_values(name),
            longest: self.longest.with_label_values(name),
        }
    }
}

impl QueueMetric {
    /// Records the current depth, and the adds and retries since the last call.
    pub fn record_activity(&self, depth: usize, adds: u64, retries: u64) {
        self.depth.set(depth as f64);
        self.adds.inc_by(adds);
        self.retries.inc_by(retries);
    }

    /// Records how long a key waited in the queue.
    pub fn waited(&self, took: Duration) {
        self.wait.observe(took.as_secs_f64());
    }

    /// Records the ages of the reconciles that are running.
    pub fn in_progress(&self, ages: &[Duration]) {
        self.unfinished
            .set(ages.iter().sum::<Duration>().as_secs_f64());
        self.longest
            .set(ages.iter().max().map_or(0.0, Duration::as_secs_f64));
    }

    /// Records how long a reconcile took.
    pub fn worked(&self, took: Duration) {
        self.work.observe(took.as_secs_f64());
    }
}

impl Drop for QueueMetric {
    fn drop(&mut self) {
        self.depth.set(0.0);
        self.in_progress(&[]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_upstream_names() {
        let (registry, queues) = (Registry::new(), QueueMetrics::default());
        queues.register(&registry).unwrap();
        let queue = queues.of("deployment");
        queue.record_activity(3, 5, 1);
        queue.record_activity(2, 5, 0);
        queue.worked(Duration::from_millis(2));
        let text = || String::from_utf8(registry.text().unwrap()).unwrap();
        for line in [
            "workqueue_depth{name=\"deployment\"} 2\n",
            "workqueue_adds_total{name=\"deployment\"} 10\n",
            "workqueue_retries_total{name=\"deployment\"} 1\n",
            "workqueue_work_duration_seconds_count{name=\"deployment\"} 1\n",
        ] {
            assert!(text().contains(line), "{}", text());
        }
        drop(queue);
        assert!(text().contains("workqueue_depth{name=\"deployment\"} 0\n"));
    }
}
