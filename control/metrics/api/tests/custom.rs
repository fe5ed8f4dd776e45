//! Tests the custom and external metrics APIs through a complete API server in memory. The
//! *adapter*, which does the work of prometheus-adapter, gets its series from a simulated node in
//! one test, and from a fake Prometheus in the other.
#![allow(clippy::disallowed_methods)]

use caravel_adapter::{Adapter, Inventory, PodSeries, Prometheus, PrometheusConfig, Rules, Source};
use caravel_api::Meta;
use caravel_apiserver::{ApiServer, full_body};
use caravel_auth::UserInfo;
use caravel_gather::{Answer, EndpointHandler, Gatherer, Progress};
use caravel_metrics_api::{CustomMetrics, ExternalMetrics};
use caravel_scrape::exposition::{Format, parse};
use caravel_scrape::wire::SeriesRequest;
use caravel_scrape::{PageIdentity, Windows};
use caravel_store::Store;
use http::Request;
use http_body_util::BodyExt;
use prost::Message;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::Instant;

// The API server's own test fixture, which configures a whole server.
#[allow(dead_code, reason = "these tests use only part of that fixture")]
#[path = "../../../apiserver/tests/api/server.rs"]
mod whole;

struct Cluster {
    api: Arc<ApiServer>,
    progress: Arc<Progress>,
}

/// Starts an API server whose metrics come from `adapter`. The gatherer, which scrapes the nodes,
/// gets an empty list of nodes, so its first round of scrapes completes at once.
async fn start_cluster(adapter: &Arc<Adapter>) -> Cluster {
    let store = Store::memory().await.unwrap();
    let mut config = whole::config(store.clone(), whole::authority(), None);
    let progress = Arc::<Progress>::default();
    // These API groups are computed for each request instead of being stored.
    config.computed = vec![
        Arc::new(CustomMetrics {
            group: CustomMetrics::GROUP,
            store,
            adapter: adapter.clone(),
            progress: progress.clone(),
        }),
        Arc::new(ExternalMetrics {
            adapter: adapter.clone(),
            progress: progress.clone(),
        }),
    ];
    let gatherer = Gatherer {
        handlers: Vec::new(),
        dialer: config.dialer.clone(),
        progress: progress.clone(),
        extra_round: Arc::default(),
        listener: None,
    };
    let list_no_nodes = Vec::new;
    tokio::spawn(gatherer.run(list_no_nodes));
    Cluster {
        api: ApiServer::new(config).unwrap(),
        progress,
    }
}

impl Cluster {
    /// Returns the response body, or `[code, message]` if the request fails.
    async fn get(&self, path: &str) -> Value {
        self.send("GET", path, Value::Null).await
    }

    async fn send(&self, method: &str, path: &str, body: Value) -> Value {
        let user = UserInfo::new("admin", &["system:masters", "system:authenticated"]);
        let request = Request::builder().method(method).uri(path).extension(user);
        let request = request.header("content-type", "application/json");
        let request = request.body(full_body(body.to_string())).unwrap();
        let response = self.api.handle(request).await;
        let code = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let mut answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        match code {
            200 | 201 => answer,
            code => json!([code, answer["message"].take()]),
        }
    }
}

/// Returns `[object name, value]` for each item of a list. An error is returned unchanged.
fn values(list: &Value) -> Value {
    let name_and_value = |item: &Value| json!([item["describedObject"]["name"], item["value"]]);
    match list["items"].as_array() {
        Some(items) => items.iter().map(name_and_value).collect(),
        None => list.clone(),
    }
}

/// Whether a result of [`Cluster::get`] is an error with this status code.
fn is_error(result: &Value, code: u16) -> bool {
    result[0] == code
}

/// A cluster in which the pod `shop/web` runs on every node, and every Service selects it.
struct OnePod;

impl Inventory for OnePod {
    fn pods_on(&self, _: &str) -> Vec<Arc<Meta>> {
        vec![Arc::new(Meta {
            namespace: "shop".into(),
            name: "web".into(),
            ..Meta::default()
        })]
    }

    fn selects(&self, _: &str, _: &Meta) -> bool {
        true
    }
}

const ROOT: &str = "/apis/custom.metrics.k8s.io/v1beta1";

/// The recent samples of the node `n1`: two scrapes of the pod `shop/web`, 15 seconds apart.
fn recent_samples() -> Windows {
    let mut windows = Windows::new("n1");
    for (time_ms, page) in [
        (0, "done_total 100\njobs 4\nodd NaN\n"),
        (15_000, "done_total 130\njobs 5\nodd NaN\n"),
    ] {
        let pod = PageIdentity {
            key: "u".into(),
            namespace: "shop".into(),
            pod: "web".into(),
            services: vec!["front".into()],
        };
        let (is_complete, max_series) = (true, 10);
        let samples = parse(Format::Text, page.as_bytes(), is_complete, max_series).unwrap();
        windows.record(pod, time_ms, samples).unwrap();
    }
    windows
}

/// Gets `path`, and meanwhile calls `scrape_node` whenever the adapter notifies `extra_round`. The
/// node only sends the series that the adapter requests, so the first query of a metric has to wait
/// for another scrape.
async fn get_while_scraping(
    cluster: &Cluster,
    path: &str,
    extra_round: &Notify,
    scrape_node: &mut impl FnMut(),
) -> Value {
    let scrape_on_request = async {
        loop {
            extra_round.notified().await;
            scrape_node();
        }
    };
    tokio::select! {
        biased;
        answer = cluster.get(path) => answer,
        () = scrape_on_request => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn custom_metrics_come_from_the_series_of_a_node() {
    // The adapter notifies `extra_round` to request an extra scrape.
    let extra_round = Arc::new(Notify::new());
    let adapter = Adapter::of_nodes(Rules::defaults(Source::Nodes), extra_round.clone());
    let adapter = Arc::new(adapter);
    let cluster = start_cluster(&adapter).await;
    let series = PodSeries::of(&adapter, Arc::new(OnePod)).unwrap();
    // Wait until the gatherer has completed its first round.
    while !cluster.progress.is_known() {
        tokio::task::yield_now().await;
    }
    let before_any_scrape = cluster.get(&format!("{ROOT}/nodes/n1/jobs")).await;
    assert!(is_error(&before_any_scrape, 404), "{before_any_scrape}");

    // Does the gatherer's work. It passes the adapter's request to the node, and gives the node's
    // response to the adapter.
    let mut windows = recent_samples();
    let mut scrape_node = || {
        let request = SeriesRequest::decode(series.request_body("n1")).unwrap();
        let now = Instant::now();
        let response = Answer {
            body: windows.answer(&request, 15_000).encode_to_vec().into(),
            sent_at: now,
            received_at: now,
        };
        series.consume_response("n1", response).unwrap();
    };
    scrape_node();
    let listed = cluster.get(ROOT).await;
    let resources = listed["resources"].as_array().unwrap().iter();
    let names: Vec<&str> = resources
        .filter_map(|resource| resource["name"].as_str())
        .collect();
    assert!(
        names.contains(&"services/done") && names.contains(&"pods/jobs"),
        "{names:?}"
    );

    let path = format!("{ROOT}/namespaces/shop/services/front/jobs");
    let of_service = get_while_scraping(&cluster, &path, &extra_round, &mut scrape_node).await;
    assert_eq!(values(&of_service), json!([["front", "5"]]));
    // This field is always `GROUP/VERSION`, even though the name of the core group is empty.
    assert_eq!(
        of_service["items"][0]["describedObject"]["apiVersion"],
        "/v1"
    );

    // Create the Node, whose label the rows with a `labelSelector` use.
    let node = json!({"metadata": {"name": "n1", "labels": {"a": "b"}}});
    cluster.send("POST", "/api/v1/nodes", node).await;
    for (path, expected) in [
        ("namespaces/shop/pods/web/jobs", json!([["web", "5"]])),
        // The counter grew by 30 in 15 seconds. As in Prometheus, `rate` extrapolates that by half
        // a scrape interval, to 45, and divides it by the range of 60 seconds.
        ("namespaces/shop/pods/web/done", json!([["web", "750m"]])),
        ("namespaces/shop/metrics/jobs", json!([["shop", "5"]])),
        ("nodes/*/jobs?labelSelector=a%3Db", json!([["n1", "5"]])),
        (
            "nodes/*/jobs?labelSelector=a%3Dc",
            json!([404, "the server could not find the metric jobs for nodes"]),
        ),
        (
            "namespaces/shop/pods/web/jobs?metricLabelSelector=x%3Dy",
            json!([
                404,
                "the server could not find the metric jobs for pods web"
            ]),
        ),
        (
            "namespaces/shop/pods/web/odd",
            json!([
                404,
                "the metric odd for pods web is NaN: its series have no usable value"
            ]),
        ),
        (
            "namespaces/shop/pods/other/jobs",
            json!([
                404,
                "the server could not find the metric jobs for pods other"
            ]),
        ),
    ] {
        let url = format!("{ROOT}/{path}");
        let answer = get_while_scraping(&cluster, &url, &extra_round, &mut scrape_node).await;
        assert_eq!(values(&answer), expected, "{path}");
    }
}

/// A fake Prometheus. `body_for_path` returns the response body for a request's path.
async fn prometheus(listener: TcpListener, body_for_path: fn(&str) -> &'static str) {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = vec![0; 8192];
        let length = stream.read(&mut request).await.unwrap();
        // A request begins with `METHOD PATH VERSION`.
        let text = String::from_utf8_lossy(&request[..length]);
        let path = text.split(' ').nth(1).unwrap_or_default();
        let body = body_for_path(path);
        let code = if body.contains("error") {
            "422 Unprocessable"
        } else {
            "200 OK"
        };
        let head = format!(
            "HTTP/1.1 {code}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + body).as_bytes()).await.unwrap();
    }
}

#[tokio::test]
async fn errors_of_a_prometheus_reach_the_client() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/prefix", listener.local_addr().unwrap());
    let client = Prometheus::new(&PrometheusConfig {
        url,
        ..PrometheusConfig::default()
    })
    .unwrap();
    let adapter = Arc::new(Adapter::of_prometheus(
        Rules::defaults(Source::Prometheus),
        client,
    ));
    let cluster = start_cluster(&adapter).await;
    let path = "/apis/external.metrics.k8s.io/v1beta1/namespaces/shop/jobs";
    let unknown = cluster.get(path).await;
    assert_eq!(
        unknown,
        json!([
            503,
            "cannot list the available metrics: Prometheus has not been queried yet"
        ])
    );

    let body_for_path = |path: &str| match path {
        "/prefix/api/v1/series" => {
            r#"{"status":"success","data":[{"__name__":"jobs","namespace":"shop","pod":"web"}]}"#
        }
        _ => r#"{"status":"error","errorType":"execution","error":"query timed out"}"#,
    };
    let once_available = async {
        loop {
            match cluster.get(path).await {
                answer if is_error(&answer, 503) => tokio::task::yield_now().await,
                answer => return answer,
            }
        }
    };
    let answer = tokio::select! {
        answer = once_available => answer,
        () = prometheus(listener, body_for_path) => unreachable!(),
        // `follow` keeps fetching the list of series from Prometheus.
        () = adapter.follow() => unreachable!(),
    };
    let message = "Internal error occurred: unable to fetch metrics: Prometheus rejected the query: query timed out";
    assert_eq!(answer, json!([500, message]));
}
