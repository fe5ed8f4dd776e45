//! A series' value in one scrape, with the metric type that the endpoint declares for it.

use std::collections::HashMap;

use crate::Series;

/// The label that holds a series' metric type, so that the `seriesQuery` of a custom metrics rule
/// can select by type. Prometheus 3 has this label too, with the feature `type-and-unit-labels`.
pub const TYPE: &str = "__type__";

/// The samples of one scrape.
pub type Samples = HashMap<Series, Sample>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    pub value: f64,
    pub metric_type: MetricType,
}

/// The type of the family that a series belongs to. A histogram's `_count` is a `Histogram`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MetricType {
    #[default]
    Unknown,
    Counter,
    Gauge,
    Histogram,
    Summary,
}

impl MetricType {
    /// The value of the label [`TYPE`]. It is empty if the type is unknown. That includes every
    /// series from a node of an older release, because such a node records no types.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unknown => "",
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::Summary => "summary",
        }
    }
}
