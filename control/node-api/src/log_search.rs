//! `pods/NAME/log?report=search`: searches the logs of running and deleted pods on all nodes, and
//! merges the matching lines by time (ADR 68).
//!
//! `serve` builds one request for all nodes (`node_request`) and lists the nodes (`targets`).
//! `gather` then calls `search_node` for each. A node that fails is listed in the result, and does
//! not fail the search.
//!
//! A search is authorized and audited as `get pods/log`. If the client disconnects, the connections
//! to the nodes close, and the nodes stop searching.
//!
//! A search counts against the limits of the request's *holder*: its user, or its namespace if the
//! user is a service account.

mod node_response;
mod searches;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use caravel_api::{ApiError, Kind as _, ObjectMetaExt as _, ObjectName};
use caravel_apiserver::extra::{Handler, Mount, Request, json_response, offload, send_to_node};
use caravel_apiserver::{Body, full_body};
use caravel_log_search::wire::{self, Summary};
use caravel_log_search::{ALL_PODS, FailedNode, Newest, Query, Results, Truncated};
use caravel_store::Snapshot;
use caravel_tunnel::Dialer;
use futures::StreamExt as _;
use http::{Method, Response, header};
use http_body_util::BodyExt as _;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Namespace, Node};
use parking_lot::Mutex;

use searches::{Searches, busy};

const NODES_AT_ONCE: usize = 64;
/// A node itself searches for 10 seconds at most.
const NODE_TIMEOUT: Duration = Duration::from_secs(25);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(45);
/// The most Jobs of one CronJob whose pods are searched.
const MAX_JOBS: usize = 1000;

/// A node's address, or the reason why the node is skipped.
type Target = Result<caravel_tunnel::Node, String>;

pub struct LogSearch {
    dialer: Dialer,
    searches: Searches,
}

impl LogSearch {
    pub fn new(dialer: Dialer) -> Self {
        Self {
            dialer,
            searches: Searches::default(),
        }
    }
}

#[async_trait::async_trait]
impl Handler for LogSearch {
    fn mount(&self) -> Mount {
        Mount::PodLogReport("search")
    }

    async fn serve(&self, request: Request<'_>) -> Result<Response<Body>, ApiError> {
        if request.name() == ALL_PODS {
            // This placeholder name stands for all pods of the namespace. An RBAC rule with
            // `resourceNames` must not allow that, even if the rule lists the placeholder.
            request.authorize_for_all_names()?;
        }
        let permit = self.searches.admit(request.holder())?;
        // The request to the nodes identifies the namespace by its UID. A stale replica could still
        // hold a deleted namespace of the same name, so read the current state.
        let snapshot = request.current_snapshot().await?;
        let request = &request;
        let prepare = move || {
            let nodes = targets(&snapshot, request.parameter("node"))?;
            Ok::<_, ApiError>((node_request(request, &snapshot)?, nodes))
        };
        // `offload` runs CPU-heavy work so that it does not block other requests.
        let (search, nodes) = offload::run_for(request.holder(), offload::LARGE, prepare).await?;
        let results = tokio::select! {
            // The permit is revoked to make room for a holder that runs fewer searches.
            () = permit.revoked() => return Err(busy()),
            results = offload::run_future(offload::LARGE, gather(&self.dialer, &search, nodes)) => results?,
        };
        let encode = || serde_json::to_vec(&results);
        let json = offload::run_for(request.holder(), offload::LARGE, encode).await;
        let json = json.map_err(ApiError::internal)?.into();
        Ok(json_response(json))
    }
}

/// Builds the request that every node receives. A search for a CronJob also names its Jobs.
fn node_request(request: &Request<'_>, snapshot: &Snapshot) -> Result<wire::Request, ApiError> {
    let namespace_name = request.namespace();
    let parameter = |name: &str| request.parameter(name);
    let mut query = Query::parse(request.name(), &parameter, caravel_api::time::now())
        .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let namespace = (snapshot.get::<Namespace>(&ObjectName::cluster(namespace_name)))
        .map_err(ApiError::internal)?
        .and_then(|namespace| wire::Namespace::of(&namespace.metadata))
        .ok_or_else(|| ApiError::not_found(Namespace::resource_type(), namespace_name))?;
    if let Some(workload) = query
        .workload
        .as_mut()
        .filter(|workload| workload.kind == "CronJob")
    {
        workload.jobs = jobs_of(snapshot, &ObjectName::new(namespace_name, &workload.name));
    }
    Ok(wire::Request { namespace, query })
}

fn jobs_of(snapshot: &Snapshot, cron_job: &ObjectName) -> BTreeSet<String> {
    let Ok(Some(cron_job)) = snapshot.get::<CronJob>(cron_job) else {
        return BTreeSet::new();
    };
    let range = Job::resource_type().prefix(Some(cron_job.metadata.namespace()));
    let owned = snapshot.owned_by(cron_job.metadata.uid());
    let jobs = owned.filter(|entry| range.contains(&entry.key));
    let names = jobs.map(|entry| entry.key.object().name);
    names.take(MAX_JOBS).collect()
}

/// Returns all nodes, or the one named `only`. Any node may still have the logs of a deleted pod.
fn targets(snapshot: &Snapshot, only: Option<&str>) -> Result<BTreeMap<String, Target>, ApiError> {
    let mut selected = BTreeMap::new();
    for node in snapshot.all::<Node>(None).flatten() {
        let name = node.metadata.name();
        if only.is_none_or(|only| only == name) {
            selected.insert(name.to_owned(), target(&node));
        }
    }
    match only {
        Some(name) if selected.is_empty() => Err(ApiError::not_found(Node::resource_type(), name)),
        _ => Ok(selected),
    }
}

/// Returns the node's address, unless the node cannot be searched. A node that is down is skipped,
/// because it would delay every search by the connection timeout.
fn target(node: &Node) -> Target {
    let mut conditions = node
        .status
        .iter()
        .flat_map(|status| &status.conditions)
        .flatten();
    if conditions.any(|condition| condition.type_ == "Ready" && condition.status == "Unknown") {
        return Err("the node has stopped reporting its status".to_owned());
    }
    if !caravel_net::node::is_caravel(node) {
        return Err("a stock kubelet cannot search logs: use `kubectl logs`".to_owned());
    }
    caravel_apiserver::target(node).map_err(|_| "the node has no address".to_owned())
}

/// Searches all `nodes`, and keeps the newest matching lines. If several sources were truncated,
/// the result reports the truncation with the latest time.
async fn gather(
    dialer: &Dialer,
    request: &wire::Request,
    nodes: BTreeMap<String, Target>,
) -> Result<Results, ApiError> {
    let json = Bytes::from(serde_json::to_vec(request).map_err(ApiError::internal)?);
    let newest = Mutex::new(Newest::new(request.query.lines));
    let search_deadline = tokio::time::Instant::now() + SEARCH_TIMEOUT;
    let mut node_searches = Vec::new();
    for (node, target) in nodes {
        let (json, newest) = (json.clone(), &newest);
        node_searches.push(async move {
            // Only `NODES_AT_ONCE` of these futures run at a time, and a node's timeout begins
            // when its turn comes.
            let deadline = search_deadline.min(tokio::time::Instant::now() + NODE_TIMEOUT);
            let searching = Box::pin(search_node(dialer, target, request, json, newest));
            let result = tokio::time::timeout_at(deadline, searching).await;
            let late = |_| Err("the node did not respond in time".to_owned());
            (node, result.unwrap_or_else(late))
        });
    }
    let responses = futures::stream::iter(node_searches).buffer_unordered(NODES_AT_ONCE);
    let mut results = Results::default();
    for (node, response) in responses.collect::<BTreeMap<_, _>>().await {
        match response {
            Ok(summary) => {
                results.truncated = Truncated::later(results.truncated, summary.truncated);
                results.scanned_bytes = results.scanned_bytes.saturating_add(summary.scanned_bytes);
            }
            Err(reason) => results.failed_nodes.push(FailedNode { node, reason }),
        }
    }
    let (lines, merge_truncation) = newest.into_inner().finish();
    results.lines = lines;
    results.truncated = Truncated::later(results.truncated, merge_truncation);
    Ok(results)
}

/// Sends `json`, the encoded `request`, to one node, and adds the node's lines to `newest`.
async fn search_node(
    dialer: &Dialer,
    target: Target,
    request: &wire::Request,
    json: Bytes,
    newest: &Mutex<Newest>,
) -> Result<Summary, String> {
    let node = target?;
    let post = http::Request::builder()
        .method(Method::POST)
        .uri(format!("/{}/{}", wire::PATH, request.namespace.name))
        .header(header::HOST, caravel_net::host_port(&node.host, node.port))
        .header(header::CONTENT_TYPE, "application/json")
        .body(full_body(json))
        .map_err(|_| "the node's address is not valid")?;
    let response = send_to_node(dialer, &node, post).await;
    let response = response.map_err(|error| {
        // The error contains the node's address, so it is logged and not shown to the client.
        tracing::debug!(%error, node = node.name, "a log search did not reach a node");
        "the node cannot be reached"
    })?;
    let response = response.map(|body| body.map_err(Into::into).boxed_unsync());
    node_response::read(response, &node.name, &request.query, newest).await
}
