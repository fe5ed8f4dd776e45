//! The API client of the chaos tests, for one server. It reports exactly what is known about a
//! write: that it succeeded, that it had no effect, or that its outcome is unknown. The client
//! therefore never retries a write or fails over to another server.
//!
//! The *load* is the tests' background traffic. It writes ConfigMaps, and its operations are
//! recorded in a *history*, which is checked afterwards.

use crate::history::Outcome;
use anyhow::Context as _;
use http::{Request, StatusCode};
use http_body_util::BodyExt as _;
use kube::client::Body;
use kube::config::Kubeconfig;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The label of every object that the load writes.
pub const LABEL: &str = "chaos=load";
/// The bytes of filler in a large object.
const PADDING_BYTES: usize = 30_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit of most requests that are not part of the load.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const CLOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// The most pooled connections that may turn out to be dead after a server's restart.
const MAX_STALE_CONNECTIONS: usize = 3;

#[derive(Clone)]
pub struct Client {
    /// The server's host name in the test cluster.
    pub server: String,
    http: kube::Client,
    /// The number of writes that were refused because a disk was full.
    disk_full_refusals: Arc<AtomicU64>,
}

/// The state of one ConfigMap of the load. Each update appends a value, so `values` lists all
/// writes to the ConfigMap in order.
#[derive(Clone, Debug)]
pub struct Register {
    pub values: Vec<String>,
    pub revision: u64,
}

impl Client {
    /// `kubeconfig` is the text of a kubeconfig file. Its server address is replaced by `url`.
    pub async fn new(kubeconfig: &str, server: &str, url: &str) -> anyhow::Result<Self> {
        caravel_client::connect::install_crypto();
        let kubeconfig = Kubeconfig::from_yaml(kubeconfig)?;
        let options = kube::config::KubeConfigOptions::default();
        let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &options).await?;
        config.cluster_url = url.parse()?;
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        // An automatic retry would be a second operation, which the history would not record.
        config.default_retry = false;
        Ok(Self {
            server: server.to_owned(),
            http: kube::Client::try_from(config)?,
            disk_full_refusals: Arc::default(),
        })
    }

    /// Sends a request, and returns the response whatever its status is.
    async fn send(&self, request: Request<Body>) -> Result<(StatusCode, Vec<u8>), NoResponse> {
        let response = self
            .http
            .send(request)
            .await
            .map_err(|error| NoResponse::from(&error))?;
        let status = response.status();
        let body = response.into_body().collect().await;
        let body = body.map_err(|error| NoResponse::from(&error))?;
        Ok((status, body.to_bytes().to_vec()))
    }

    async fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
        time_limit: Duration,
    ) -> Result<(StatusCode, Value), NoResponse> {
        let body = body.map_or_else(Body::empty, |value| {
            Body::from(value.to_string().into_bytes())
        });
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json")
            .body(body)
            .expect("the method and the path are valid");
        let (status, bytes) = match tokio::time::timeout(time_limit, self.send(request)).await {
            Ok(response) => response?,
            Err(elapsed) => return Err(NoResponse::from(&elapsed)),
        };
        Ok((status, serde_json::from_slice(&bytes).unwrap_or_default()))
    }

    /// Sends a request that is not part of the load, and fails unless it succeeds.
    pub async fn request_ok(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        let mut response = self.request(method, path, body, REQUEST_TIMEOUT).await;
        // A pooled connection may date from before the server's restart, so a failed GET is
        // repeated.
        for _ in 0..MAX_STALE_CONNECTIONS {
            if method != "GET" || response.is_ok() {
                break;
            }
            response = self.request(method, path, body, REQUEST_TIMEOUT).await;
        }
        let (status, value) = response
            .with_context(|| format!("{method} {path}: {} does not respond", self.server))?;
        anyhow::ensure!(
            status.is_success(),
            "{method} {path} at {}: {status} {value}",
            self.server
        );
        Ok(value)
    }

    /// Sends a GET, and returns the status and the unparsed body.
    pub async fn get_raw(&self, path: &str) -> anyhow::Result<(u16, Vec<u8>)> {
        let request = Request::get(path).body(Body::empty())?;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.send(request)).await?;
        let (status, body) =
            response.with_context(|| format!("GET {path}: {} does not respond", self.server))?;
        Ok((status.as_u16(), body))
    }

    /// Scrapes one of the server's metrics.
    pub async fn metric(&self, name: &str) -> anyhow::Result<u64> {
        let (status, body) = self.get_raw("/metrics").await?;
        anyhow::ensure!(status == 200, "GET /metrics: {status}");
        let text = String::from_utf8_lossy(&body).into_owned();
        let value = text.lines().find_map(|line| {
            let (metric, value) = line.split_once(' ')?;
            (metric == name).then_some(value)
        });
        let value: f64 = value.with_context(|| format!("no {name}"))?.parse()?;
        Ok(value as u64)
    }

    /// Whether a watch from revision `after` gets 410 Gone, which makes a client relist.
    pub async fn is_expired(&self, namespace: &str, after: u64) -> anyhow::Result<bool> {
        let mut response = self.watch(namespace, after).await?;
        if response.status() != StatusCode::OK {
            return Ok(response.status() == StatusCode::GONE);
        }
        let first = tokio::time::timeout(CONNECT_TIMEOUT, response.body_mut().frame()).await;
        // An expired watch sends its error at once, so silence means that it has not expired.
        let Ok(Some(Ok(frame))) = first else {
            return Ok(false);
        };
        let line = frame.into_data().unwrap_or_default();
        let event: Value = serde_json::from_slice(&line).unwrap_or_default();
        Ok(event["type"] == "ERROR" && event["object"]["code"] == 410)
    }

    pub async fn ready(&self) -> bool {
        let response = self.request("GET", "/readyz", None, CONNECT_TIMEOUT).await;
        response.is_ok_and(|(status, _)| status == StatusCode::OK)
    }

    pub fn refused_as_full(&self) -> u64 {
        self.disk_full_refusals.load(Ordering::Relaxed)
    }

    /// The HTTP status of a consistent list of ConfigMaps, or `None` if there is no response.
    pub async fn list_status(&self, namespace: &str) -> Option<u16> {
        let response = self
            .request("GET", &collection_path(namespace), None, REQUEST_TIMEOUT)
            .await;
        response.ok().map(|(status, _)| status.as_u16())
    }

    /// Writes a large object, to fill a disk or the Raft log. The write is not part of the history.
    pub async fn write_large(&self, namespace: &str, name: &str, bytes: usize) {
        let mut body = object(namespace, name, &["x".repeat(bytes)], None);
        body["metadata"]["labels"] = json!({"chaos": "bulk"});
        let time_limit = Duration::from_secs(5);
        let mut sent = self
            .request("POST", &collection_path(namespace), Some(&body), time_limit)
            .await;
        if matches!(sent, Ok((StatusCode::CONFLICT, _))) {
            let object_path = path(namespace, name);
            sent = self
                .request("PUT", &object_path, Some(&body), time_limit)
                .await;
        }
        // The result does not matter. The caller checks whether the disk or the log has filled.
        drop(sent);
    }

    /// Reads the wall clock of the server's machine, in seconds since 1970. It uses the `Date`
    /// header, because the timestamps of objects come from a time that the servers agree on, not
    /// from this machine's clock.
    pub async fn clock(&self) -> anyhow::Result<i64> {
        let request = Request::get("/livez").body(Body::empty())?;
        let response = self.response_head(request, CLOCK_TIMEOUT).await?;
        let date = response.headers().get(http::header::DATE);
        let date = date.context("a response without a date")?;
        let time = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date)?;
        Ok(time.as_second())
    }

    /// Reads an object of the load. Returns the outcome for the history, and the object if it was
    /// read.
    pub async fn read(
        &self,
        namespace: &str,
        name: &str,
        time_limit: Duration,
    ) -> (Outcome, Option<Register>) {
        match self
            .request("GET", &path(namespace, name), None, time_limit)
            .await
        {
            Ok((StatusCode::OK, value)) => match register(&value) {
                Some(state) => (success_outcome(&state), Some(state)),
                None => (Outcome::Unknown, None),
            },
            Ok((StatusCode::NOT_FOUND, _)) => (Outcome::Absent, None),
            _ => (Outcome::Unknown, None),
        }
    }

    pub async fn create(
        &self,
        namespace: &str,
        name: &str,
        value: &str,
        time_limit: Duration,
    ) -> Outcome {
        let body = object(namespace, name, &[value.to_owned()], None);
        let response = self
            .request("POST", &collection_path(namespace), Some(&body), time_limit)
            .await;
        self.write_outcome(response)
    }

    /// Appends `value` to the object, on the condition that the object still has the revision in
    /// `last_read`.
    pub async fn update(
        &self,
        namespace: &str,
        name: &str,
        last_read: &Register,
        value: &str,
        time_limit: Duration,
    ) -> Outcome {
        let mut values = last_read.values.clone();
        values.push(value.to_owned());
        let body = object(namespace, name, &values, Some(last_read.revision));
        let response = self
            .request("PUT", &path(namespace, name), Some(&body), time_limit)
            .await;
        self.write_outcome(response)
    }

    /// Classifies the response to a write. By the API's conventions, 401, 429, 503 and 507 mean
    /// that the write had no effect. After 500 or 504, the write may have taken effect.
    fn write_outcome(&self, response: Result<(StatusCode, Value), NoResponse>) -> Outcome {
        match response {
            Ok((StatusCode::OK | StatusCode::CREATED, value)) => {
                register(&value).map_or(Outcome::Unknown, |state| success_outcome(&state))
            }
            Ok((StatusCode::NOT_FOUND, _)) => Outcome::Absent,
            Ok((StatusCode::CONFLICT, _)) => Outcome::Conflict,
            // A 401 is expected from a server whose clock is an hour behind, because it sees the
            // client's certificate as not yet valid.
            Ok((
                StatusCode::SERVICE_UNAVAILABLE
                | StatusCode::TOO_MANY_REQUESTS
                | StatusCode::UNAUTHORIZED,
                _,
            ))
            | Err(NoResponse { unsent: true, .. }) => Outcome::Refused,
            Ok((StatusCode::INSUFFICIENT_STORAGE, _)) => {
                self.disk_full_refusals.fetch_add(1, Ordering::Relaxed);
                Outcome::Refused
            }
            Ok((status, value)) => {
                // No injected fault explains a status other than 500 or 504, so report it.
                if !matches!(status.as_u16(), 500 | 504) {
                    eprintln!("     a write got the status {status}: {value}");
                }
                Outcome::Unknown
            }
            Err(_) => Outcome::Unknown,
        }
    }

    /// Lists the load's objects consistently. Returns the list's revision, and the objects by name.
    pub async fn list(&self, namespace: &str) -> anyhow::Result<(u64, Vec<(String, Register)>)> {
        let list = self
            .request_ok(
                "GET",
                &format!("{}?labelSelector={LABEL}", collection_path(namespace)),
                None,
            )
            .await?;
        let items = list["items"].as_array().context("a list without items")?;
        let list_revision = revision(&list).context("a list without a revision")?;
        let mut objects = Vec::new();
        for item in items {
            let name = item["metadata"]["name"]
                .as_str()
                .context("an object without a name")?;
            let state = register(item).context("an object that the load did not write")?;
            objects.push((name.to_owned(), state));
        }
        Ok((list_revision, objects))
    }

    /// Watches the load's objects. The response has one JSON event per line.
    pub async fn watch(&self, namespace: &str, after: u64) -> anyhow::Result<http::Response<Body>> {
        let query =
            format!("allowWatchBookmarks=true&resourceVersion={after}&labelSelector={LABEL}");
        self.begin_watch(namespace, &query).await
    }

    /// Opens a watch that matches no object, so that nothing arrives until the server closes it.
    pub async fn silent_watch(&self, namespace: &str) -> anyhow::Result<http::Response<Body>> {
        let query = "resourceVersion=0&labelSelector=chaos=none";
        self.begin_watch(namespace, query).await
    }

    async fn begin_watch(
        &self,
        namespace: &str,
        query: &str,
    ) -> anyhow::Result<http::Response<Body>> {
        let uri = format!("{}?watch=1&{query}", collection_path(namespace));
        let request = Request::get(uri).body(Body::empty())?;
        self.response_head(request, Duration::from_secs(10)).await
    }

    /// Sends a request, and returns the response without waiting for its body.
    async fn response_head(
        &self,
        request: Request<Body>,
        time_limit: Duration,
    ) -> anyhow::Result<http::Response<Body>> {
        let result = tokio::time::timeout(time_limit, self.http.send(request)).await?;
        Ok(result?)
    }
}

fn collection_path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/configmaps")
}

/// The path of a ConfigMap, or of the collection if `name` is empty.
pub fn path(namespace: &str, name: &str) -> String {
    let collection = collection_path(namespace);
    if name.is_empty() {
        collection
    } else {
        format!("{collection}/{name}")
    }
}

fn object(namespace: &str, name: &str, values: &[String], revision: Option<u64>) -> Value {
    let mut metadata = json!({"name": name, "namespace": namespace, "labels": {"chaos": "load"}});
    if let Some(revision) = revision {
        metadata["resourceVersion"] = json!(revision.to_string());
    }
    // Objects whose name starts with `w` are large, to cover the store's handling of large values
    // too.
    let padding = if name.starts_with('w') {
        PADDING_BYTES
    } else {
        0
    };
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata,
        "data": {"values": values.join(" "), "padding": "x".repeat(padding)}})
}

/// Parses a ConfigMap of the load.
pub fn register(object: &Value) -> Option<Register> {
    let values = object["data"]["values"].as_str()?.split(' ');
    Some(Register {
        values: values.map(str::to_owned).collect(),
        revision: revision(object)?,
    })
}

pub fn revision(object: &Value) -> Option<u64> {
    object["metadata"]["resourceVersion"].as_str()?.parse().ok()
}

/// The outcome of an operation that succeeded and returned `state`.
fn success_outcome(state: &Register) -> Outcome {
    match state.values.last() {
        Some(value) => Outcome::Done {
            value: value.clone(),
            revision: state.revision,
        },
        None => Outcome::Unknown,
    }
}

/// The error of a request that got no response.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct NoResponse {
    /// Whether the request certainly did not reach the server, because no connection was made.
    unsent: bool,
    message: String,
}

impl<E: std::error::Error + 'static> From<&E> for NoResponse {
    /// Walks the chain of causes, to collect their messages and to find a failure to connect.
    fn from(error: &E) -> Self {
        let mut unsent = false;
        let mut messages = Vec::new();
        let mut next: Option<&(dyn std::error::Error + 'static)> = Some(error);
        while let Some(cause) = next {
            messages.push(cause.to_string());
            if let Some(http_error) = cause.downcast_ref::<hyper_util::client::legacy::Error>() {
                unsent = http_error.is_connect();
            }
            next = cause.source();
        }
        let message = messages.join(": ");
        NoResponse { unsent, message }
    }
}
