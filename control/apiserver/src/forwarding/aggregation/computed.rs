//! Built-in API groups whose objects are computed for each request, not stored: `metrics.k8s.io`
//! and the other metrics APIs.
//!
//! A group implements [`ComputedApi`]. Only the leader scrapes metrics, so other servers forward
//! their requests to the leader. All groups share the modules `forward`, `discovery` and `render`
//! (the response formats). Requests arrive already authorized.

use crate::forwarding::aggregation::leader::Leader;
use crate::request::info::RequestInfo;
use crate::request::query::Query;
use async_trait::async_trait;
use caravel_api::ApiError;
use caravel_api::selector::{FieldRequirement, Selector};
use caravel_api::table::Column;
use caravel_schema::openapi::Document;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Map, Value};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

pub(crate) mod discovery;
pub(crate) mod dispatch;
pub(crate) mod forward;
pub(crate) mod handover;
pub(crate) mod openapi;
mod render;

/// A built-in API group whose objects are computed for each request, not stored.
#[async_trait]
pub trait ComputedApi: Send + Sync + 'static {
    /// The group's name, such as `metrics.k8s.io`.
    fn group(&self) -> &'static str;

    /// The group's versions, with the preferred version first.
    fn versions(&self) -> &'static [&'static str];

    /// The resources of a version, for discovery.
    fn resources(&self, version: &str) -> Vec<ApiResource>;

    /// Whether every server can list the resources by itself. If not, a follower fetches the list
    /// from the leader.
    fn resources_are_fixed(&self) -> bool {
        true
    }

    /// The OpenAPI v3 schemas of the group's kinds, by full name. They may refer to the schemas of
    /// `meta.v1`. If there are none, `kubectl explain` does not know the group.
    fn schemas(&self, _version: &str) -> Map<String, Value> {
        Map::new()
    }

    /// Serves an authorized `get` or `list` on the leader. If the data has not been collected yet,
    /// the request must fail with 503 instead of returning an estimate.
    ///
    /// The response must stay within what was authorized: a namespaced request must not return
    /// cluster-scoped data, and a list must apply [`ComputedRequest::fields`].
    async fn answer(&self, request: &ComputedRequest<'_>) -> Result<ComputedResponse, ApiError>;
}

/// One resource of a group, as discovery lists it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiResource {
    /// The resource, such as `pods`, or a resource and a metric, such as `pods/http_requests`.
    pub name: Cow<'static, str>,
    pub singular_name: &'static str,
    pub namespaced: bool,
    pub kind: &'static str,
    pub verbs: &'static [&'static str],
}

/// A request to a computed API, with the attributes that were authorized.
pub struct ComputedRequest<'a> {
    pub version: &'a str,
    /// The namespace. It is empty for a cluster-scoped request, or one across all namespaces.
    pub namespace: &'a str,
    pub resource: &'a str,
    /// The object's name, which is empty for a list.
    pub name: &'a str,
    /// The subresource, such as `http_requests` in `pods/*/http_requests`.
    pub subresource: &'a str,
    /// Whether the client requested a Table, so that each item needs its cells.
    pub table: bool,
    query: &'a Query,
    info: &'a RequestInfo,
}

impl ComputedRequest<'_> {
    /// The value of a query parameter, unless it is absent or empty.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.text(name)
    }

    /// Parses the label selector in the query parameter `parameter`. An absent one selects
    /// everything.
    ///
    /// # Errors
    /// 400 if the selector is not valid.
    pub fn labels(&self, parameter: &str) -> Result<Selector, ApiError> {
        self.query
            .text(parameter)
            .map_or_else(|| Ok(Selector::everything()), Selector::parse)
            .map_err(|error| ApiError::bad_request(error.to_string()))
    }

    /// The requirements of `fieldSelector`, which may name only the fields in `known`.
    ///
    /// # Errors
    /// 400, with upstream's message, if the selector names another field.
    pub fn fields(&self, known: &[&str]) -> Result<Vec<FieldRequirement>, ApiError> {
        if let Some(parse_error) = &self.info.field_selector_error {
            return Err(ApiError::bad_request(parse_error.to_string()));
        }
        let fields = self.info.fields.clone();
        match fields.iter().find(|field| !known.contains(&&*field.path)) {
            None => Ok(fields),
            Some(field) => Err(ApiError::bad_request(format!(
                "{:?} is not a known field selector: only {}",
                field.path,
                known
                    .iter()
                    .map(|known| format!("{known:?}"))
                    .collect::<Vec<_>>()
                    .join(", ")
            ))),
        }
    }
}

/// The object or list that a computed API returns.
pub struct ComputedResponse {
    kind: &'static str,
    list: bool,
    items: Vec<Item>,
    columns: Vec<Column>,
}

/// One object of a response: its JSON without `kind` and `apiVersion`, and the cells of its Table
/// row.
pub struct Item {
    object: Vec<u8>,
    cells: Vec<Value>,
}

impl Item {
    /// `cells` has one value for each column of the response, or is empty if no Table was
    /// requested.
    ///
    /// # Errors
    /// 500 if the object cannot be encoded as JSON.
    pub fn new(object: &impl Serialize, cells: Vec<Value>) -> Result<Self, ApiError> {
        let object = serde_json::to_vec(object).map_err(ApiError::internal)?;
        Ok(Self { object, cells })
    }
}

impl ComputedResponse {
    /// A response with one object of this kind.
    #[must_use]
    pub fn one(kind: &'static str, item: Item) -> Self {
        Self {
            kind,
            list: false,
            items: vec![item],
            columns: Vec::new(),
        }
    }

    /// A response with a list. `kind` is the kind of the list, such as `PodMetricsList`.
    #[must_use]
    pub fn list(kind: &'static str, items: Vec<Item>) -> Self {
        Self {
            kind,
            list: true,
            items,
            columns: Vec::new(),
        }
    }

    /// Sets the columns for a Table. A response without columns is returned as objects, even if a
    /// Table was requested.
    #[must_use]
    pub fn with_columns(self, columns: Vec<Column>) -> Self {
        Self { columns, ..self }
    }
}

/// The computed API groups of this server, with their cached discovery and OpenAPI documents.
pub(crate) struct Groups {
    apis: Vec<Arc<dyn ComputedApi>>,
    /// Forwards requests to the leader.
    leader: Leader,
    cache: DiscoveryCache,
    documents: OnceLock<BTreeMap<String, Document>>,
}

impl Groups {
    pub(crate) fn new(apis: Vec<Arc<dyn ComputedApi>>, leader: Leader) -> Self {
        Self {
            apis,
            leader,
            cache: DiscoveryCache::default(),
            documents: OnceLock::new(),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn ComputedApi> {
        self.apis.iter().map(|api| &**api)
    }

    pub(crate) fn find(&self, name: &str) -> Option<&dyn ComputedApi> {
        self.iter().find(|api| api.group() == name)
    }
}

/// Maps a discovery path to the leader's latest resource list for that path, and when it arrived.
pub(crate) type DiscoveryCache = Mutex<BTreeMap<String, (Instant, Vec<Value>)>>;
