//! Records the metrics of a request. Upstream: apiserver/pkg/endpoints/metrics.
//!
//! Label values are constants or the names of served resources, so a client cannot create arbitrary series.

use crate::connection::body::{Body, BoxError};
use crate::request::context::RequestContext;
use crate::request::info::Route;
use bytes::Bytes;
use caravel_api::ApiError;
use caravel_exporter::prometheus::{GaugeVec, Histogram, HistogramVec, IntCounterVec};
use caravel_exporter::{Families, MetricsError, Observation, Registry, RequestMetrics};
use caravel_store::Store;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

const SIZE_BUCKETS: &[f64] = &[1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9];

/// The series of all requests, with upstream's names, labels and buckets.
pub(crate) struct Metrics {
    store: Store,
    pub requests: RequestMetrics,
    terminations: IntCounterVec,
    response_sizes: HistogramVec,
    pub deprecated_apis: GaugeVec,
}

impl Metrics {
    pub(crate) fn new(store: Store, registry: &Registry) -> Result<Self, MetricsError> {
        let mut families = Families::default();
        let request_labels = [
            "group",
            "resource",
            "scope",
            "subresource",
            "verb",
            "version",
            "component",
        ];
        let metrics = Self {
            store,
            requests: RequestMetrics::new(registry)?,
            terminations: families.counter(
                "apiserver_request_terminations_total",
                "Requests that were throttled, timed out, or found no extension server.",
                &[&request_labels[..], &["code"]].concat(),
            ),
            response_sizes: families.histogram(
                "apiserver_response_sizes",
                "Bytes in the responses to gets and lists.",
                &request_labels,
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
        };
        registry.register(families)?;
        Ok(metrics)
    }
}

pub(crate) fn record(
    metrics: &Metrics,
    context: &RequestContext,
    response: Response<Body>,
    took: Duration,
) -> Response<Body> {
    let observed = observation(metrics, context, response.status().as_u16(), took);
    metrics.requests.observe(&observed);
    if !matches!(observed.verb, "GET" | "LIST") || context.is_long_running() {
        return response;
    }
    let sizes = metrics
        .response_sizes
        .with_label_values(&labels(&observed, "apiserver"));
    if let Some(bytes) = response.body().size_hint().exact() {
        sizes.observe(bytes as f64);
        return response;
    }
    response.map(|body| {
        MeasuredBody {
            body,
            bytes: 0,
            sizes,
        }
        .boxed_unsync()
    })
}

/// Counts a request that a filter or the aggregator rejected with 429, 503 or 504. Other errors are
/// not counted.
pub(crate) fn terminated(
    metrics: &Metrics,
    context: &RequestContext,
    component: &str,
    error: &ApiError,
) {
    if matches!(error.code, 429 | 503 | 504) {
        let observed = observation(metrics, context, error.code, Duration::ZERO);
        let code = error.code.to_string();
        let labels = [&labels(&observed, component)[..], &[code.as_str()]].concat();
        metrics.terminations.with_label_values(&labels).inc();
    }
}

fn labels<'a>(observed: &Observation<'a>, component: &'a str) -> [&'a str; 7] {
    [
        observed.group,
        observed.resource,
        observed.scope,
        observed.subresource,
        observed.verb,
        observed.version,
        component,
    ]
}

fn observation<'a>(
    metrics: &Metrics,
    context: &'a RequestContext,
    code: u16,
    took: Duration,
) -> Observation<'a> {
    let info = &context.info;
    let catalog;
    // If routing found no kind, look the resource up by name.
    let resource_type = match &info.route {
        Route::Kind(resource_type, _) => Some(resource_type),
        _ if info.is_resource => {
            catalog = metrics.store.snapshot().catalog();
            catalog.by_resource(&info.group, &info.version, &info.resource)
        }
        _ => None,
    };
    let known = resource_type.is_some();
    let verb = match (info.verb.as_str(), info.is_resource) {
        ("create", true) => "POST",
        ("update", true) => "PUT",
        ("patch", true) if context.is_apply() => "APPLY",
        ("patch", true) => "PATCH",
        ("list", _) => "LIST",
        ("watch", _) => "WATCH",
        ("delete", _) => "DELETE",
        ("deletecollection", _) => "DELETECOLLECTION",
        ("get", _) => "GET",
        _ => "OTHER",
    };
    let scope = match (known, info.name.is_empty(), info.namespace.is_empty()) {
        (false, ..) => "",
        (true, false, _) => "resource",
        (true, true, false) => "namespace",
        (true, true, true) => "cluster",
    };
    // Unknown names get an empty label, so that the number of series stays bounded.
    let label = |text: &'a str| if known { text } else { "" };
    let subresource = resource_type
        .and_then(|resource_type| resource_type.subresource(&info.subresource))
        .map_or("", |sub| sub.name);
    Observation {
        verb,
        group: label(&info.group),
        version: label(&info.version),
        resource: label(&info.resource),
        subresource,
        scope,
        code,
        dry_run: context.query.text("dryRun") == Some("All"),
        took,
    }
}

/// A streamed body that counts its bytes, and records the total when it is dropped.
struct MeasuredBody {
    body: Body,
    bytes: usize,
    sizes: Histogram,
}

impl http_body::Body for MeasuredBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            self.bytes += frame.data_ref().map_or(0, Bytes::len);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for MeasuredBody {
    fn drop(&mut self) {
        self.sizes.observe(self.bytes as f64);
    }
}
