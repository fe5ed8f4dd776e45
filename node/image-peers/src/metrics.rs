//! The metrics of the embedded registry, through which nodes get images from each other. A series
//! appears only when it is first incremented, so a node that never enables the embedded registry
//! has none.

use std::sync::LazyLock;

use caravel_exporter::prometheus::{IntCounterVec, Opts};
use caravel_exporter::{MetricsError, Registry};

pub static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

pub struct Metrics {
    pub layers: IntCounterVec,
    pub bytes: IntCounterVec,
    pub failures: IntCounterVec,
    pub requests: IntCounterVec,
}

impl Metrics {
    fn new() -> Self {
        let counter = |name: &str, label: &str, help: &str| {
            IntCounterVec::new(Opts::new(name, help), &[label])
                .expect("the names and labels are constants")
        };
        Self {
            layers: counter(
                "caravel_image_layers_downloaded_total",
                "source",
                "Image layers that were downloaded and verified, from a peer or a registry.",
            ),
            bytes: counter(
                "caravel_image_peer_bytes_total",
                "direction",
                "Bytes of responses that were sent to image peers or received from them.",
            ),
            failures: counter(
                "caravel_image_peer_failures_total",
                "reason",
                "Image peers that failed during a pull.",
            ),
            requests: counter(
                "caravel_image_peer_requests_total",
                "code",
                "Requests from image peers, by status code.",
            ),
        }
    }

    pub fn register(&self, registry: &Registry) -> Result<(), MetricsError> {
        [&self.layers, &self.bytes, &self.failures, &self.requests]
            .into_iter()
            .try_for_each(|counter| registry.register(counter.clone()))
    }
}
