//! Prometheus metrics of Caravel's own processes, with one registry per process and upstream's
//! names where they exist.
//!
//! A metric is created once and passed to the code that updates it. Nothing here may slow a hot
//! path: labels are looked up at most once per request, and text is only encoded for a scrape.

mod families;
mod process;
mod queues;
mod requests;
pub mod text;
pub mod warnings;

use prometheus::{Encoder, TextEncoder};

pub use families::{Families, NO_LABELS, doubling};
pub use prometheus;
pub use queues::{QueueMetric, QueueMetrics};
pub use requests::{Guard, Observation, RequestMetrics};

/// Why a metric could not be registered or encoded.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// Two metrics have the same name, or a metric is malformed. This is a programming error, which
    /// shows at start-up.
    #[error("register metric: {0}")]
    Register(#[source] prometheus::Error),
    /// Text exposition failed.
    #[error("write metrics as text: {0}")]
    Encode(#[source] prometheus::Error),
}

/// The content type of [`Registry::text`].
pub const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// All metrics of this process. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Registry(prometheus::Registry);

impl Registry {
    /// An empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self(prometheus::Registry::new())
    }

    /// Adds a collector.
    ///
    /// # Errors
    /// When a metric of the same name and labels exists already.
    pub fn register(
        &self,
        collector: impl prometheus::core::Collector + 'static,
    ) -> Result<(), MetricsError> {
        self.0
            .register(Box::new(collector))
            .map_err(MetricsError::Register)
    }

    /// All metrics in Prometheus' text format (version 0.0.4), including the `process_*` ones.
    ///
    /// # Errors
    /// When a collector gives inconsistent families.
    pub fn text(&self) -> Result<Vec<u8>, MetricsError> {
        let mut families = self.0.gather();
        families.extend(process::families());
        families.retain(|family| !family.get_metric().is_empty());
        let mut out = Vec::with_capacity(16 * 1024);
        TextEncoder::new()
            .encode(&families, &mut out)
            .map_err(MetricsError::Encode)?;
        Ok(out)
    }
}
