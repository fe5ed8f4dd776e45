//! Exports the health and restarts of each of a daemon's supervised loops (*components*) to
//! Prometheus.

use caravel_exporter::Families;
use caravel_exporter::prometheus::core::{Collector, Desc};
use caravel_exporter::prometheus::proto::MetricFamily;
use caravel_exporter::prometheus::{GaugeVec, IntCounterVec};
use std::sync::LazyLock;

use crate::statuses::Statuses;

/// Creates the set of metric families, and returns it with its health gauge and its restart
/// counter.
fn families() -> (Families, GaugeVec, IntCounterVec) {
    let mut families = Families::default();
    let healthy = families.gauge(
        "caravel_component_healthy",
        "1 if the component passes its health check.",
        &["component"],
    );
    let restarts = families.counter(
        "caravel_component_restarts_total",
        "Restarts of the component after a panic, an error or an unexpected return.",
        &["component"],
    );
    (families, healthy, restarts)
}

impl Collector for Statuses {
    fn desc(&self) -> Vec<&Desc> {
        static DESCRIBED: LazyLock<Families> = LazyLock::new(|| families().0);
        DESCRIBED.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let (families, healthy, restarts) = families();
        for status in self.list() {
            let labels = [&status.name];
            healthy
                .with_label_values(&labels)
                .set(f64::from(status.problem().is_none()));
            restarts.with_label_values(&labels).inc_by(status.restarts);
        }
        families.collect()
    }
}
