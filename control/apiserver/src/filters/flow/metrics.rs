//! The metrics of API Priority and Fairness, under upstream's names (apiserver/pkg/util/flowcontrol/metrics).

use super::schema::Schema;
use caravel_exporter::prometheus::{
    HistogramOpts, HistogramVec, IntCounterVec, IntGauge, IntGaugeVec, Opts,
};
use caravel_exporter::{MetricsError, Registry};
use std::time::Duration;

/// The values of the labels `flow_schema` and `priority_level`.
pub(super) type Labels<'a> = [&'a str; 2];

const BUCKETS: &[f64] = &[
    0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0,
];
const LABEL_NAMES: &[&str] = &["flow_schema", "priority_level"];

#[derive(Debug)]
pub(super) struct Metrics {
    dispatched: IntCounterVec,
    rejected: IntCounterVec,
    queued: IntGaugeVec,
    running: IntGaugeVec,
    nominal: IntGaugeVec,
    wait: HistogramVec,
}

/// Adds one to a gauge until it is dropped.
#[derive(Debug)]
pub(super) struct GaugeGuard(IntGauge);

impl GaugeGuard {
    fn new(gauge: IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

pub(super) fn labels(schema: &Schema) -> Labels<'_> {
    [&schema.name, &schema.level]
}

impl Metrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        let gauge = |name: &str, help: &str, labels: &[&str]| {
            IntGaugeVec::new(Opts::new(name, help), labels).map_err(MetricsError::Register)
        };
        let counter = |name: &str, help: &str, labels: &[&str]| {
            IntCounterVec::new(Opts::new(name, help), labels).map_err(MetricsError::Register)
        };
        let metrics = Self {
            dispatched: counter(
                "apiserver_flowcontrol_dispatched_requests_total",
                "Number of requests executed by API Priority and Fairness subsystem",
                LABEL_NAMES,
            )?,
            rejected: counter(
                "apiserver_flowcontrol_rejected_requests_total",
                "Number of requests rejected by API Priority and Fairness subsystem",
                &["flow_schema", "priority_level", "reason"],
            )?,
            queued: gauge(
                "apiserver_flowcontrol_current_inqueue_requests",
                "Number of requests currently pending in queues of the API Priority and Fairness subsystem",
                LABEL_NAMES,
            )?,
            running: gauge(
                "apiserver_flowcontrol_current_executing_requests",
                "Number of requests in initial (for a WATCH) or any (for a non-WATCH) execution stage in the API Priority and Fairness subsystem",
                LABEL_NAMES,
            )?,
            nominal: gauge(
                "apiserver_flowcontrol_nominal_limit_seats",
                "Nominal number of execution seats configured for each priority level",
                &["priority_level"],
            )?,
            wait: HistogramVec::new(
                HistogramOpts::new(
                    "apiserver_flowcontrol_request_wait_duration_seconds",
                    "Length of time a request spent waiting in its queue",
                )
                .buckets(BUCKETS.to_vec()),
                &["execute", "flow_schema", "priority_level"],
            )
            .map_err(MetricsError::Register)?,
        };
        registry.register(metrics.dispatched.clone())?;
        registry.register(metrics.rejected.clone())?;
        registry.register(metrics.queued.clone())?;
        registry.register(metrics.running.clone())?;
        registry.register(metrics.nominal.clone())?;
        registry.register(metrics.wait.clone())?;
        Ok(metrics)
    }

    /// Sets a priority level's nominal concurrency limit.
    pub(super) fn set_nominal_seats(&self, level: &str, seats: usize) {
        self.nominal
            .with_label_values(&[level])
            .set(i64::try_from(seats).unwrap_or(i64::MAX));
    }

    /// Removes the series of a FlowSchema that no longer exists.
    pub(super) fn remove_schema(&self, labels: Labels<'_>) {
        let [schema, level] = labels;
        // Removing a series that was never written fails, which is harmless.
        let _ = self.dispatched.remove_label_values(&labels);
        let _ = self.queued.remove_label_values(&labels);
        let _ = self.running.remove_label_values(&labels);
        for reason in ["queue-full", "concurrency-limit", "time-out"] {
            let _ = self.rejected.remove_label_values(&[schema, level, reason]);
        }
        for is_executed in ["true", "false"] {
            let _ = self.wait.remove_label_values(&[is_executed, schema, level]);
        }
    }

    pub(super) fn remove_levels(&self) {
        self.nominal.reset();
    }

    /// Counts a request as running until the guard is dropped.
    pub(super) fn running(&self, labels: Labels<'_>) -> GaugeGuard {
        self.dispatched.with_label_values(&labels).inc();
        GaugeGuard::new(self.running.with_label_values(&labels))
    }

    /// Counts a request as queued until the guard is dropped.
    pub(super) fn queued(&self, labels: Labels<'_>) -> GaugeGuard {
        GaugeGuard::new(self.queued.with_label_values(&labels))
    }

    pub(super) fn rejected(&self, [schema, level]: Labels<'_>, reason: &str) {
        self.rejected
            .with_label_values(&[schema, level, reason])
            .inc();
    }

    /// Records how long a request was queued, and whether it was then executed.
    pub(super) fn waited(&self, [schema, level]: Labels<'_>, is_executed: bool, took: Duration) {
        let execute = if is_executed { "true" } else { "false" };
        self.wait
            .with_label_values(&[execute, schema, level])
            .observe(took.as_secs_f64());
    }
}
