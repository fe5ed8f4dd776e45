//! The aggregation layer: API groups that APIService objects register. Upstream:
//! k8s.io/kube-aggregator.
//!
//! An APIService is *remote* if an extension API server, its *backend*, serves it.
//!
//! `proxy` forwards requests to a backend, and `backend` builds the backend's address and TLS
//! settings. `availability` checks each backend and caches its discovery document. `discovery`
//! merges those documents with the API server's own.

pub(crate) mod availability;
mod backend;
pub(crate) mod computed;
pub(crate) mod discovery;
pub(crate) mod leader;
pub(crate) mod metrics;
pub(crate) mod proxy;

use caravel_api::{ObjectMetaExt, ObjectName};
use caravel_registry::aggregation::{group_version, service};
use caravel_schema::openapi::{Document, Extension};
use caravel_store::{Snapshot, Store};
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state of the API groups that are not served from the store.
pub(crate) struct Aggregator {
    pub store: Store,
    /// The built-in APIs whose objects are computed for each request, such as the metrics APIs.
    pub computed: computed::Groups,
    pub backends: Backends,
}

/// The latest discovery of each available backend, by the name of its APIService.
pub(crate) type Backends = Mutex<BTreeMap<String, BackendDiscovery>>;

/// The discovery and OpenAPI documents of one extension server.
#[derive(Clone)]
pub(crate) struct BackendDiscovery {
    pub resources: Arc<[Value]>,
    openapi: Option<Document>,
    swagger: Option<Extension>,
}

/// Whether a backend serves this APIService. A group version that has a built-in kind or a CRD is
/// always served locally.
fn is_remote(snapshot: &Snapshot, api: &APIService) -> bool {
    service(api).is_some()
        && !snapshot.catalog().resource_types().any(|resource_type| {
            (&*resource_type.group, &*resource_type.version) == group_version(api)
        })
}

/// The APIService of a group version, if a backend serves it.
pub(crate) fn remote(snapshot: &Snapshot, group: &str, version: &str) -> Option<Arc<APIService>> {
    snapshot
        .get(&ObjectName::cluster(format!("{version}.{group}")))
        .ok()?
        .filter(|api| group_version(api) == (group, version) && is_remote(snapshot, api))
}

/// All APIServices that a backend serves.
pub(crate) fn remotes(snapshot: &Snapshot) -> Vec<Arc<APIService>> {
    snapshot
        .all(None)
        .flatten()
        .filter(|api| is_remote(snapshot, api))
        .collect()
}

pub(crate) fn name(api: &APIService) -> &str {
    api.metadata.name()
}
