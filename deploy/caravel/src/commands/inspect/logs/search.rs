//! Sends the log searches of `caravel logs`. The server searches one namespace per request, so
//! `--all-namespaces` sends several requests, whose results are merged by time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use caravel_client::Api;
use caravel_log_search::{ALL_PODS, FailedNode, Limit, Line, MAX_LINES, Results, Truncated};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use serde::Serialize;

use crate::cli::logs::{LogsArgs, Target};

/// How many namespaces are searched concurrently. A server allows each user four searches at once,
/// so two remain for another `caravel logs` of the same user.
const NAMESPACES_AT_ONCE: usize = 2;
/// The timeout of a request. It is longer than the server's own timeout of 45 seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The successive searches of `--follow` overlap by this much. Otherwise a slow request, or a node
/// whose clock is behind, could make them miss lines.
const OVERLAP: Duration = Duration::from_secs(10);
/// How far [`Window::Since`] reaches back at most.
pub const MAX_AGE: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    #[error("the server's release cannot search logs: upgrade it, or use kubectl logs")]
    OldServer,
    #[error("{message}")]
    Refused { code: u16, message: String },
    #[error("{0}")]
    NodeNotFound(String),
    #[error("{0}")]
    NamespaceNotFound(String),
    #[error("the server did not respond within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error("search logs")]
    Transport(#[source] Box<kube::Error>),
    #[error("the namespace is not valid")]
    Path(#[from] http::Error),
}

#[derive(Clone, Copy)]
pub enum Window {
    /// The lines that `--since` and `--tail` select.
    Requested,
    /// As many lines as possible since this instant. It is sent as an age, so the client's clock does not matter.
    Since(Instant),
}

#[derive(Serialize)]
pub struct Entry {
    pub namespace: String,
    #[serde(flatten)]
    pub line: Line,
}

/// A namespace or a node. The lines of either can be missing from a search, because the namespace
/// is forbidden or the node is unreachable.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Namespace(String),
    Node(String),
}

impl Source {
    pub fn has(&self, entry: &Entry) -> bool {
        match self {
            Self::Namespace(name) => *name == entry.namespace,
            Self::Node(name) => *name == entry.line.node,
        }
    }
}

/// The [`Results`] of any number of namespaces.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Matches {
    pub lines: Vec<Entry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub truncated: Option<Truncated>,
    failed_nodes: Vec<FailedNode>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    forbidden_namespaces: Vec<String>,
    scanned_bytes: u64,
}

impl Matches {
    /// Adds the `results` of one namespace, and keeps only the newest `limit` lines.
    pub fn merge(&mut self, namespace: &str, results: Results, limit: usize) {
        self.lines
            .extend(results.lines.into_iter().map(|line| Entry {
                namespace: namespace.to_owned(),
                line,
            }));
        self.lines.sort_by_key(|entry| entry.line.time);
        let surplus = self.lines.len().saturating_sub(limit);
        let newest_dropped = self.lines.drain(..surplus).next_back();
        let by_merge = newest_dropped.map(|entry| Truncated {
            limit: Limit::Lines,
            until: entry.line.time,
        });
        // Keep the newest of the three truncations. Only the lines after it are complete.
        self.truncated = Truncated::later(
            Truncated::later(self.truncated, results.truncated),
            by_merge,
        );
        self.failed_nodes.extend(results.failed_nodes);
        self.failed_nodes
            .sort_by(|one, other| one.node.cmp(&other.node));
        self.failed_nodes
            .dedup_by(|one, other| one.node == other.node);
        self.scanned_bytes = self.scanned_bytes.saturating_add(results.scanned_bytes);
    }

    /// A warning for each node and namespace whose lines are missing.
    pub fn missing_sources(&self) -> BTreeMap<Source, String> {
        let nodes = self.failed_nodes.iter().map(|FailedNode { node, reason }| {
            (
                Source::Node(node.clone()),
                format!("the logs on {node} are missing: {reason}"),
            )
        });
        let namespaces = self.forbidden_namespaces.iter().map(|name| {
            (
                Source::Namespace(name.clone()),
                format!("you may not read the logs in namespace {name}"),
            )
        });
        nodes.chain(namespaces).collect()
    }
}

pub struct Search<'a> {
    pub client: kube::Client,
    pub namespace: &'a str,
    pub args: &'a LogsArgs,
    /// If set, only this source is searched, so that the lines of other sources do not count
    /// towards the limits. `--follow` sets this to fetch the lines that it missed from one source.
    pub only_source: Option<Source>,
}

impl Search<'_> {
    pub async fn run(&self, window: Window) -> Result<Matches, SearchError> {
        let searches = self
            .namespaces()
            .await?
            .into_iter()
            .map(|namespace| async move {
                let results = self.request(&namespace, window).await;
                (namespace, results)
            });
        let mut responses = futures::stream::iter(searches).buffered(NAMESPACES_AT_ONCE);
        let mut matches = Matches::default();
        while let Some((namespace, results)) = responses.next().await {
            match results {
                Ok(results) => matches.merge(&namespace, results, self.limit(window)),
                // The only node to search was deleted, so it has no lines to fetch.
                Err(SearchError::NodeNotFound(_)) if self.only_source.is_some() => {}
                Err(error) if !self.args.all_namespaces => return Err(error),
                Err(SearchError::Refused { code: 403, .. }) => {
                    matches.forbidden_namespaces.push(namespace)
                }
                // The namespace was deleted since it was listed.
                Err(SearchError::NamespaceNotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(matches)
    }

    async fn namespaces(&self) -> Result<Vec<String>, SearchError> {
        if let Some(Source::Namespace(name)) = &self.only_source {
            return Ok(vec![name.clone()]);
        }
        if !self.args.all_namespaces {
            return Ok(vec![self.namespace.to_owned()]);
        }
        let api = Api::<Namespace>::all(self.client.clone());
        let list = send(api.list(&ListParams::default())).await?;
        Ok(list
            .items
            .into_iter()
            .filter_map(|namespace| namespace.metadata.name)
            .collect())
    }

    async fn request(&self, namespace: &str, window: Window) -> Result<Results, SearchError> {
        let request = http::Request::get(self.path(namespace, window)).body(Vec::new())?;
        let json = send(self.client.request_text(request)).await?;
        // An older server ignores the parameters, and returns a pod's log.
        serde_json::from_str(&json).map_err(|_| SearchError::OldServer)
    }

    /// The most lines to return.
    fn limit(&self, window: Window) -> usize {
        match window {
            Window::Requested => usize::try_from(self.args.tail).unwrap_or(MAX_LINES),
            Window::Since(_) => MAX_LINES,
        }
    }

    fn path(&self, namespace: &str, window: Window) -> String {
        let args = self.args;
        let (pod, workload) = match &args.target {
            Some(Target::Pod(name)) => (name.as_str(), None),
            Some(Target::Workload(workload)) => (ALL_PODS, Some(workload.clone())),
            None => (ALL_PODS, None),
        };
        let since = match window {
            Window::Requested => ("sinceTime", args.since.map(|time| time.to_string())),
            Window::Since(start) => {
                let age = (start.elapsed() + OVERLAP).min(MAX_AGE);
                ("sinceSeconds", Some(age.as_secs().to_string()))
            }
        };
        let node = match &self.only_source {
            Some(Source::Node(name)) => Some(name.clone()),
            _ => args.node.clone(),
        };
        let parameters = [
            ("report", Some("search".to_owned())),
            ("workload", workload),
            ("labelSelector", args.selector.clone()),
            ("container", args.container.clone()),
            ("node", node),
            since,
            ("untilTime", args.until.map(|time| time.to_string())),
            ("text", args.grep.clone()),
            ("regex", args.regex.clone()),
            ("ignoreCase", args.ignore_case.then(|| "true".to_owned())),
            ("tailLines", Some(self.limit(window).max(1).to_string())),
        ];
        let given = (parameters.into_iter()).filter_map(|(name, value)| Some((name, value?)));
        let mut query = url::form_urlencoded::Serializer::new(String::new());
        let query = query.extend_pairs(given).finish();
        format!("/api/v1/namespaces/{namespace}/pods/{pod}/log?{query}")
    }
}

/// Awaits the request with a timeout, and classifies its error.
async fn send<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, SearchError> {
    let result = tokio::time::timeout(TIMEOUT, request).await;
    result
        .map_err(|_| SearchError::Timeout)?
        .map_err(|error| match error {
            kube::Error::Api(status) => {
                let resource = status.details.as_ref().map(|details| details.kind.as_str());
                match (status.code, resource) {
                    // An older server takes the placeholder `ALL_PODS` for the name of a pod.
                    (404, Some("pods")) => SearchError::OldServer,
                    (404, Some("nodes")) => SearchError::NodeNotFound(status.message),
                    (404, Some("namespaces")) => SearchError::NamespaceNotFound(status.message),
                    (code, _) => SearchError::Refused {
                        code,
                        message: status.message,
                    },
                }
            }
            error => SearchError::Transport(Box::new(error)),
        })
}
