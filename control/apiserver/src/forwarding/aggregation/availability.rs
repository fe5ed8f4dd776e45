//! Checks each APIService's *backend*, the extension API server behind it, by periodically fetching
//! its discovery document. Every control plane server runs the checks, because each needs the
//! document to serve discovery. The leader also writes the condition `Available`.
//!
//! [`follow`] finds the APIServices, and runs one `check_until_changed` for each. When a spec
//! changes, that function returns, and `follow` starts it again with the new spec. [`discover`] is
//! a separate, single check that a proxied request triggers.

use super::metrics::Outages;
use super::{BackendDiscovery, name, proxy, remotes};
use crate::connection::body::empty;
use crate::forwarding::aggregation::Aggregator;
use crate::outbound::Outbound;
use crate::outbound::backend::Unavailable;
use crate::request::offload;
use crate::write::in_process::{InProcess, target};
use crate::write::{Pipeline, Written};
use bytes::Bytes;
use caravel_api::{ApiError, Kind};
use caravel_auth::UserInfo;
use caravel_exporter::prometheus::IntCounterVec;
use caravel_registry::Object;
use caravel_registry::aggregation::{available, group_version, set_available};
use caravel_schema::openapi::{Document, Extension};
use caravel_store::Epoch;
use futures::FutureExt as _;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Request;
use http_body_util::{BodyExt, Limited};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use serde_json::Value;
use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, interval, sleep, timeout};

/// How often the store is polled for new and changed APIServices.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between checks of an available backend.
const AVAILABLE_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between checks of a failing backend.
const FAILING_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between fetches of a backend's OpenAPI documents.
const OPENAPI_INTERVAL: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The dependencies of the availability checks.
pub(crate) struct Checker {
    pub aggregator: Arc<Aggregator>,
    pub outbound: Arc<Outbound>,
    pub pipeline: Arc<Pipeline>,
    pub outages: IntCounterVec,
}

/// Checks all APIServices that have a backend. The checks run concurrently, so that a slow backend
/// delays no other. Never returns.
pub(crate) async fn follow(checker: &Checker) {
    // This function is restarted after a failure. The cached discovery documents may then include
    // APIServices that were deleted in the meantime.
    checker.aggregator.backends.lock().clear();
    let mut being_checked = BTreeSet::new();
    let mut checks = FuturesUnordered::new();
    let mut poll = interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            Some(finished) = checks.next() => {
                being_checked.remove(&finished);
            }
            // The poll also drops idle connections to backends.
            _ = poll.tick() => checker.outbound.connections.sweep(),
        }
        // A *remote* APIService is one that has a backend.
        for api in remotes(&checker.aggregator.store.snapshot()) {
            let is_new = being_checked.insert(name(&api).to_owned());
            if is_new {
                checks.push(check_catching_panics(checker, api));
            }
        }
    }
}

/// Runs `check_until_changed`, and returns the APIService's name. A panic only delays the next
/// check of this backend.
async fn check_catching_panics(checker: &Checker, api: Arc<APIService>) -> String {
    let name = name(&api).to_owned();
    let checks = AssertUnwindSafe(check_until_changed(checker, api).boxed());
    let has_panicked = checks.catch_unwind().await.is_err();
    checker.aggregator.backends.lock().remove(&name);
    if has_panicked {
        tracing::error!(name, "checking an APIService panicked; this is a bug");
        sleep(AVAILABLE_INTERVAL).await;
    }
    name
}

/// Checks one backend repeatedly. Returns when the APIService is deleted or its spec changes.
async fn check_until_changed(checker: &Checker, original: Arc<APIService>) {
    let (group, version) = group_version(&original);
    let name = name(&original).to_owned();
    let (mut due, mut openapi_due) = (Instant::now(), Instant::now());
    let (mut openapi, mut swagger) = (None, None);
    let mut outages = Outages::new(&checker.outages, &original);
    let is_unchanged = |current: &Arc<APIService>| {
        current.spec == original.spec && current.metadata.uid == original.metadata.uid
    };
    while let Some(api) =
        super::remote(&checker.aggregator.store.snapshot(), group, version).filter(is_unchanged)
    {
        // Sleep in short steps, so that a change of the APIService is noticed soon.
        if Instant::now() < due {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        // The supervisor reports a stall if this guard is held for too long.
        let busy_guard = caravel_supervisor::busy();
        // 1. Fetch the discovery document. This alone decides whether the backend is available.
        let discovery = fetch_resources(&checker.outbound, &api).await;
        // Count an outage in the metrics if an available backend has begun to fail.
        outages.checked(discovery.as_ref().err().map(|(reason, _)| *reason));
        // 2. Once a minute, fetch OpenAPI v3 (`openapi`) and v2 (`swagger`). Both are optional.
        if discovery.is_ok() && Instant::now() >= openapi_due {
            openapi = fetch_openapi_v3(&checker.outbound, &api).await;
            swagger = fetch_openapi_v2(&checker.outbound, &api).await;
            openapi_due = Instant::now() + OPENAPI_INTERVAL;
        }
        drop(busy_guard);
        let mut checked = (*api).clone();
        let delay = if discovery.is_ok() {
            AVAILABLE_INTERVAL
        } else {
            FAILING_INTERVAL
        };
        due = Instant::now() + delay;
        // 3. Update this server's discovery cache, and the condition in the copy `checked`.
        match discovery {
            Ok(resources) => {
                checker.aggregator.backends.lock().insert(
                    name.clone(),
                    BackendDiscovery {
                        resources,
                        openapi: openapi.clone(),
                        swagger: swagger.clone(),
                    },
                );
                set_available(&mut checked, true, "Passed", "all checks passed");
            }
            Err((reason, message)) => {
                checker.aggregator.backends.lock().remove(&name);
                set_available(&mut checked, false, reason, &message);
            }
        }
        // 4. On the leader, store the condition if it has changed, and retry soon if that fails.
        // The epoch is the leader's term. It is `None` on a follower.
        let epoch = *checker.aggregator.store.leadership().borrow();
        if epoch.is_some()
            && checked != *api
            && let Err(error) = write_status(checker, epoch, &checked).await
        {
            tracing::debug!(name, %error, "availability not written");
            due = Instant::now() + POLL_INTERVAL;
        }
    }
}

async fn fetch_openapi_v3(outbound: &Outbound, api: &APIService) -> Option<Document> {
    let (group, version) = group_version(api);
    let path = format!("/openapi/v3/apis/{group}/{version}");
    let json = get(outbound, api, path).await.ok()?;
    offload::run_now(json.len(), || {
        // The document is only checked to be valid JSON.
        serde_json::from_slice::<serde::de::IgnoredAny>(&json).ok()?;
        Some(Document::new(json.into()))
    })
}

async fn fetch_openapi_v2(outbound: &Outbound, api: &APIService) -> Option<Extension> {
    let (group, version) = group_version(api);
    let json = get(outbound, api, "/openapi/v2".to_owned()).await.ok()?;
    offload::run_now(json.len(), || Extension::read(&json, group, version))
}

/// Checks a backend at once, if it has served a request before its first periodic check. The client
/// that sent the request will expect to find the backend's resources in discovery, and the
/// APIService to be `Available`.
pub(crate) async fn discover(checker: &Checker, api: &APIService) {
    if !checker.aggregator.backends.lock().contains_key(name(api)) {
        let Ok(resources) = fetch_resources(&checker.outbound, api).await else {
            return;
        };
        let served = BackendDiscovery {
            resources,
            openapi: None,
            swagger: None,
        };
        checker
            .aggregator
            .backends
            .lock()
            .entry(name(api).to_owned())
            .or_insert(served);
    }
    // Write the condition `Available` only if the APIService does not have it yet.
    if available(api).is_none() {
        let mut checked = api.clone();
        set_available(&mut checked, true, "Passed", "all checks passed");
        // The write is conditional on the revision that was read, so it never overwrites the
        // leader's result.
        if let Err(error) = write_status(checker, None, &checked).await {
            tracing::debug!(name = name(api), %error, "availability not written");
        }
    }
}

async fn write_status(
    checker: &Checker,
    epoch: Option<Epoch>,
    api: &APIService,
) -> Result<Written, ApiError> {
    let user = UserInfo::apiserver();
    let status = target(APIService::resource_type().into(), "", "", "status");
    InProcess::new(&checker.pipeline, &user, epoch)
        .replace(status, api.to_value().into())
        .await
}

/// Fetches the resources that the backend lists in its discovery document.
async fn fetch_resources(
    outbound: &Outbound,
    api: &APIService,
) -> Result<Arc<[Value]>, Unavailable> {
    let (group, version) = group_version(api);
    // Decoding into the typed list keeps one backend's malformed response from breaking discovery
    // for all groups.
    let list: k8s_openapi::apimachinery::pkg::apis::meta::v1::APIResourceList =
        serde_json::from_slice(&get(outbound, api, format!("/apis/{group}/{version}")).await?)
            .map_err(|error| {
                (
                    "FailedDiscoveryCheck",
                    format!("the response is not a valid APIResourceList: {error}"),
                )
            })?;
    Ok(list
        .resources
        .iter()
        .map(|resource| serde_json::json!(resource))
        .collect())
}

async fn get(outbound: &Outbound, api: &APIService, path: String) -> Result<Bytes, Unavailable> {
    let failed = |why: String| {
        (
            "FailedDiscoveryCheck",
            format!("failing or missing response from {path}: {why}"),
        )
    };
    let request = Request::get(&path)
        .header("accept", "application/json")
        .body(empty())
        .map_err(|error| failed(error.to_string()))?;
    let user = UserInfo::new("system:kube-aggregator", &["system:masters"]);
    let exchange = async {
        let response = proxy::send(outbound, api, &user, request).await?;
        if !response.status().is_success() {
            return Err(failed(format!("bad status {}", response.status())));
        }
        let body: crate::connection::body::Body =
            Limited::new(response.into_body(), MAX_RESPONSE_BYTES).boxed_unsync();
        Ok(body
            .collect()
            .await
            .map_err(|error| failed(error.to_string()))?
            .to_bytes())
    };
    timeout(REQUEST_TIMEOUT, Box::pin(exchange))
        .await
        .map_err(|_| failed("the request timed out".into()))?
}
