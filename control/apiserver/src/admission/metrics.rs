//! The durations of the built-in admission plugins, with upstream's names, labels and buckets.

use caravel_exporter::prometheus::{Histogram, HistogramVec};
use caravel_exporter::{Families, MetricsError, Registry};
use std::sync::OnceLock;

const ADMISSION_BUCKETS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5];

pub(crate) struct Metrics {
    pub admission_plugins: HistogramVec,
    /// Caches the series of `admission_plugins` for accepted writes. It is indexed by step
    /// (mutating or validating), by operation (create, update or delete), and by plugin. Without
    /// the cache, each write would look up one series for every plugin.
    pub accepting_plugins: [[OnceLock<Vec<OnceLock<Histogram>>>; 3]; 2],
    pub admission_steps: HistogramVec,
}

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        let mut families = Families::default();
        let metrics = Self {
            admission_plugins: families.histogram(
                "apiserver_admission_controller_admission_duration_seconds",
                "Duration of each built-in admission plugin.",
                &["name", "type", "operation", "rejected"],
                ADMISSION_BUCKETS,
            ),
            accepting_plugins: Default::default(),
            admission_steps: families.histogram(
                "apiserver_admission_step_admission_duration_seconds",
                "Duration of all built-in admission plugins of one type.",
                &["type", "operation", "rejected"],
                ADMISSION_BUCKETS,
            ),
        };
        registry.register(families)?;
        Ok(metrics)
    }
}
