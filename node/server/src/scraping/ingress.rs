//! Reads the request counters of the node's Ingress proxy, and converts them to series for custom
//! metrics and to text for Prometheus. One `Traffic` holds the counters of one Ingress or route for
//! one Service.
//!
//! Without its prefix, one series looks like this:
//!
//! ```text
//! requests_total{namespace="shop",ingress="front",service="web",code="2xx"} 17
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_exporter::text::family;
use caravel_ingress_rules::traffic::{LOAD_PERIOD, LOAD_SOCKET, Load, SOCKET, Traffic};
use caravel_scrape::{INGRESS_PREFIX, MetricType, PageIdentity, Sample, Samples, Series};
use serde::de::DeserializeOwned;
use tokio::io::AsyncReadExt as _;

/// When the control plane requests custom metrics, the proxy is sampled again unless the last
/// sample is younger than this.
pub(super) const MAX_SAMPLE_AGE: Duration = Duration::from_secs(10);
/// How often the proxy is sampled without such a request.
pub(super) const PERIOD: Duration = Duration::from_secs(17);
/// The prefix of the key under which a namespace's samples are stored.
pub(super) const KEY_PREFIX: &str = "ingress ";
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BYTES: u64 = 32 << 20;

const RECEIVED_METRIC: &str = "requests_received_total";
const REQUESTS_METRIC: &str = "requests_total";
const SECONDS_METRIC: &str = "request_seconds_total";
const IN_FLIGHT_METRIC: &str = "in_flight_seconds_total";
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// A client of the proxy. It holds the directory of the proxy's Unix sockets.
pub(crate) struct Proxy(PathBuf);

/// Returns the name and value of the label that identifies the Ingress or the Gateway API route. If
/// the route and the Service are in different namespaces, the label's name starts with `remote_`.
fn origin(counters: &Traffic) -> (&'static str, String) {
    match &counters.route {
        None => ("ingress", counters.ingress.clone()),
        Some(route) => match (route.name.namespace == counters.namespace, route.is_grpc) {
            (true, false) => ("httproute", route.name.name.clone()),
            (true, true) => ("grpcroute", route.name.name.clone()),
            (false, false) => ("remote_httproute", route.name.to_string()),
            (false, true) => ("remote_grpcroute", route.name.to_string()),
        },
    }
}

/// Returns each series as its name (without the prefix), labels and value. Every status class has a
/// series even while it is zero, so that its first increase is not missed.
fn series<'a>(
    counters: &'a Traffic,
    (label, origin): &'a (&str, String),
) -> impl Iterator<Item = (&'static str, Vec<(&'a str, &'a str)>, f64)> {
    let labels = move || vec![(*label, &**origin), ("service", &*counters.service)];
    let with_code = move |code| [labels(), vec![("code", code)]].concat();
    let requests = STATUS_CLASSES.into_iter().zip(counters.requests);
    let by_status_class =
        requests.map(move |(code, count)| (REQUESTS_METRIC, with_code(code), count as f64));
    by_status_class.chain([
        (RECEIVED_METRIC, labels(), counters.received as f64),
        (SECONDS_METRIC, labels(), counters.seconds),
        (IN_FLIGHT_METRIC, labels(), counters.in_flight_seconds),
    ])
}

/// Converts the counters to samples, grouped by namespace.
pub(super) fn samples(traffic: Vec<Traffic>) -> Vec<(PageIdentity, Samples)> {
    let mut by_namespace = BTreeMap::<String, Samples>::new();
    for counters in traffic {
        let to_sample = |(name, labels, value)| {
            Some((
                Series::new(&format!("{INGRESS_PREFIX}{name}"), labels)?,
                Sample {
                    value,
                    metric_type: MetricType::Counter,
                },
            ))
        };
        by_namespace
            .entry(counters.namespace.clone())
            .or_default()
            .extend(series(&counters, &origin(&counters)).filter_map(to_sample));
    }
    let page_for = |namespace| PageIdentity {
        key: format!("{KEY_PREFIX}{namespace}"),
        namespace,
        ..PageIdentity::default()
    };
    by_namespace
        .into_iter()
        .map(|(namespace, samples)| (page_for(namespace), samples))
        .collect()
}

impl Proxy {
    pub fn new(run_dir: &Path) -> Self {
        Self(run_dir.to_owned())
    }

    /// Reads the proxy's counters. The list is empty if no proxy is running.
    pub(super) async fn traffic(&self) -> Vec<Traffic> {
        self.read(SOCKET, TIMEOUT).await.unwrap_or_default()
    }

    /// Waits for the proxy's next load report, which has the urgent signals for autoscaling.
    /// Returns `None` if no proxy is running, or if the proxy's version is too old to send reports.
    pub(super) async fn load(&self) -> Option<Load> {
        self.read(LOAD_SOCKET, LOAD_PERIOD + TIMEOUT).await
    }

    async fn read<T: DeserializeOwned>(&self, socket: &str, timeout: Duration) -> Option<T> {
        let read = async {
            // The unprivileged proxy created the socket, so open it without following a symlink.
            let socket = caravel_privileges::SharedFile::open(&self.0.join(socket)).ok()?;
            let (stream, mut json) = (
                tokio::net::UnixStream::connect(socket.path()).await.ok()?,
                Vec::new(),
            );
            stream.take(MAX_BYTES).read_to_end(&mut json).await.ok()?;
            caravel_host::blocking_if_large(json.len(), || serde_json::from_slice(&json).ok())
        };
        tokio::time::timeout(timeout, read).await.ok().flatten()
    }

    /// Formats the counters for Prometheus. The label values are object names, which need no
    /// escaping.
    pub async fn metrics(&self) -> String {
        let traffic = self.traffic().await;
        let mut text = String::new();
        if traffic.is_empty() {
            return text;
        }
        let help_by_metric = [
            (
                REQUESTS_METRIC,
                "Requests that Ingresses and Gateways routed to a Service.",
            ),
            (
                RECEIVED_METRIC,
                "The same requests, counted when they arrive.",
            ),
            (
                SECONDS_METRIC,
                "Time until the response headers of those requests.",
            ),
            (
                IN_FLIGHT_METRIC,
                "Requests in flight, integrated over time.",
            ),
        ];
        // The text format needs all series of a metric together.
        for (wanted, help) in help_by_metric {
            let name = format!("{INGRESS_PREFIX}{wanted}");
            // Write the `HELP` and `TYPE` lines.
            family(&mut text, &name, "counter", help);
            for counters in &traffic {
                for (_, labels, value) in
                    series(counters, &origin(counters)).filter(|(metric, ..)| *metric == wanted)
                {
                    let labels: String = labels
                        .iter()
                        .map(|(key, value)| format!(",{key}={value:?}"))
                        .collect();
                    let _ = writeln!(
                        text,
                        "{name}{{namespace={:?}{labels}}} {value}",
                        counters.namespace
                    );
                }
            }
        }
        text
    }
}
