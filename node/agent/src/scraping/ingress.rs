//! The request counters of the node's Ingress proxy, as series for custom metrics and as text for Prometheus.

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use caravel_exporter::text::family;
use caravel_ingress_rules::traffic::{SOCKET, Traffic};
use caravel_scrape::{INGRESS_PREFIX, Recorded, Series};
use tokio::io::AsyncReadExt as _;

pub(super) const PERIOD: Duration = Duration::from_secs(15);
const WITHIN: Duration = Duration::from_secs(2);
const MAX_BYTES: u64 = 32 << 20;

const REQUESTS: &str = "requests_total";
const SECONDS: &str = "request_seconds_total";
const CODES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

pub(crate) struct Proxy(PathBuf);

/// The name without its prefix, the labels and the value. Every class has a series from the start, so that no increase is missed.
fn series(it: &Traffic) -> impl Iterator<Item = (&'static str, Vec<(&str, &str)>, f64)> {
    let labels = || vec![("ingress", &*it.ingress), ("service", &*it.service)];
    let with_code = move |code| [labels(), vec![("code", code)]].concat();
    let requests = CODES.into_iter().zip(it.requests);
    (requests.map(move |(code, count)| (REQUESTS, with_code(code), count as f64))).chain([(
        SECONDS,
        labels(),
        it.seconds,
    )])
}

impl Proxy {
    pub fn new(run_dir: &Path) -> Self {
        Self(run_dir.join(SOCKET))
    }

    /// Empty while no proxy runs.
    async fn traffic(&self) -> Vec<Traffic> {
        let read = async {
            let socket = caravel_privileges::SharedFile::open(&self.0).ok()?;
            let (stream, mut json) = (
                tokio::net::UnixStream::connect(socket.path()).await.ok()?,
                Vec::new(),
            );
            stream.take(MAX_BYTES).read_to_end(&mut json).await.ok()?;
            caravel_threads::blocking_if_large(json.len(), || serde_json::from_slice(&json).ok())
        };
        (tokio::time::timeout(WITHIN, read).await.ok().flatten()).unwrap_or_default()
    }

    /// One page for each namespace, in the order of their keys.
    pub(super) async fn samples(&self) -> Vec<(Recorded, HashMap<Series, f64>)> {
        let mut pages = BTreeMap::<String, HashMap<Series, f64>>::new();
        for it in self.traffic().await {
            let named = |(name, labels, value)| {
                Some((
                    Series::new(&format!("{INGRESS_PREFIX}{name}"), labels)?,
                    value,
                ))
            };
            pages
                .entry(it.namespace.clone())
                .or_default()
                .extend(series(&it).filter_map(named));
        }
        let of = |namespace| Recorded {
            key: format!("ingress {namespace}"),
            namespace,
            ..Recorded::default()
        };
        pages
            .into_iter()
            .map(|(namespace, page)| (of(namespace), page))
            .collect()
    }

    /// The label values are names of objects, which need no escaping.
    pub async fn page(&self) -> String {
        let (traffic, mut text) = (self.traffic().await, String::new());
        let kinds = [
            (REQUESTS, "Requests that Ingresses routed to a Service."),
            (SECONDS, "Time until the heads of their responses."),
        ];
        for (wanted, help) in kinds.into_iter().filter(|_| !traffic.is_empty()) {
            let name = format!("{INGRESS_PREFIX}{wanted}");
            family(&mut text, &name, "counter", help);
            for it in &traffic {
                for (_, labels, value) in series(it).filter(|it| it.0 == wanted) {
                    let labels: String = labels
                        .iter()
                        .map(|(key, value)| format!(",{key}={value:?}"))
                        .collect();
                    let _ = writeln!(
                        text,
                        "{name}{{namespace={:?}{labels}}} {value}",
                        it.namespace
                    );
                }
            }
        }
        text
    }
}
