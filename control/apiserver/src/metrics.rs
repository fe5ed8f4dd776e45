//! The series that the API server has besides those of every request, with upstream's names, labels and buckets.
//!
//! Label values are constants or name something that is served, so a request cannot add series at will.

use caravel_exporter::prometheus::{GaugeVec, Histogram, HistogramVec, IntCounterVec};
use caravel_exporter::{Families, MetricsError, NO_LABELS, Registry};
use std::sync::OnceLock;

const ADMISSION_BUCKETS: &[f64] = &[0.005, 0.025, 0.1, 0.5, 1.0, 2.5];
const SIZE_BUCKETS: &[f64] = &[1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];
const EXPIRY_HOURS: [f64; 14] = [
    0.0, 0.5, 1.0, 2.0, 6.0, 12.0, 24.0, 48.0, 96.0, 168.0, 720.0, 2160.0, 4320.0, 8640.0,
];

pub(crate) struct Series {
    pub terminations: IntCounterVec,
    pub response_sizes: HistogramVec,
    pub deprecated_apis: GaugeVec,
    pub certificate_expiration: Histogram,
    pub admission_plugins: HistogramVec,
    /// The series of `admission_plugins` for accepted writes, by step, operation and plugin. A write would look up 29 of them.
    pub accepting_plugins: [[OnceLock<Vec<OnceLock<Histogram>>>; 3]; 2],
    pub admission_steps: HistogramVec,
    pub api_service_outages: IntCounterVec,
    pub health_checks: IntCounterVec,
}

impl Series {
    pub(crate) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        let mut families = Families::default();
        let request = [
            "group",
            "resource",
            "scope",
            "subresource",
            "verb",
            "version",
            "component",
        ];
        let series = Self {
            terminations: families.counter(
                "apiserver_request_terminations_total",
                "Requests that were throttled, timed out, or found no extension server.",
                &[&request[..], &["code"]].concat(),
            ),
            response_sizes: families.histogram(
                "apiserver_response_sizes",
                "Bytes in the responses to gets and lists.",
                &request,
                SIZE_BUCKETS,
            ),
            deprecated_apis: families.gauge(
                "apiserver_requested_deprecated_apis",
                "1 for each deprecated API that was requested since the server started.",
                &[
                    "group",
                    "version",
                    "resource",
                    "subresource",
                    "removed_release",
                ],
            ),
            certificate_expiration: families
                .histogram(
                    "apiserver_client_certificate_expiration_seconds",
                    "Remaining validity of the client certificate of each request.",
                    NO_LABELS,
                    &EXPIRY_HOURS.map(|hours| hours * 3600.0),
                )
                .with_label_values(NO_LABELS),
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
            api_service_outages: families.counter(
                "aggregator_unavailable_apiservice_total",
                "Times that an available APIService became unavailable.",
                &["name", "reason"],
            ),
            // `/metrics/slis` serves it, so it is not registered.
            health_checks: Families::default().counter(
                "kubernetes_healthchecks_total",
                "Results of health checks.",
                &["name", "type", "status"],
            ),
        };
        registry.register(families)?;
        Ok(series)
    }
}
