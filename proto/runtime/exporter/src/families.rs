//! Creates a group of Prometheus metric families, which is registered as one collector. The
//! families record values even if they are not registered.

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, Opts};
use std::sync::Arc;

/// The empty list of label names, or of label values, for a family that has only one series.
pub const NO_LABELS: &[&str] = &[];

/// A group of metric families. Its methods panic on a malformed name or unordered buckets, so pass
/// constants.
#[derive(Clone, Default)]
pub struct Families(Vec<Arc<dyn Collector>>);

impl Families {
    pub fn counter(&mut self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.add(IntCounterVec::new(Opts::new(name, help), labels))
    }

    pub fn gauge(&mut self, name: &str, help: &str, labels: &[&str]) -> GaugeVec {
        self.add(GaugeVec::new(Opts::new(name, help), labels))
    }

    pub fn histogram(
        &mut self,
        name: &str,
        help: &str,
        labels: &[&str],
        buckets: &[f64],
    ) -> HistogramVec {
        let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
        self.add(HistogramVec::new(options, labels))
    }

    fn add<C: Collector + Clone + 'static>(&mut self, family: prometheus::Result<C>) -> C {
        let family = family.expect("metric names are well-formed constants");
        self.0.push(Arc::new(family.clone()));
        family
    }
}

impl Collector for Families {
    fn desc(&self) -> Vec<&Desc> {
        self.0.iter().flat_map(|family| family.desc()).collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.0.iter().flat_map(|family| family.collect()).collect()
    }
}

impl std::fmt::Debug for Families {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Families").finish_non_exhaustive()
    }
}

/// Bucket bounds, each twice the previous one.
#[must_use]
pub fn doubling(first: f64, count: i32) -> Vec<f64> {
    (0..count).map(|step| first * 2f64.powi(step)).collect()
}
