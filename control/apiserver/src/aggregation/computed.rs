//! Built-in API groups whose objects are computed for each request, not stored: `metrics.k8s.io` and the other metrics APIs.
//!
//! A group implements [`ComputedApi`]. Discovery (`discovery`), response formats (`render`) and forwarding to the leader
//! (`forward`), which alone scrapes metrics, are shared by all groups. Requests arrive already authorized.

use crate::aggregation::leader::Leader;
use crate::request::info::RequestInfo;
use crate::request::query::Query;
use async_trait::async_trait;
use caravel_api::selector::{FieldRequirement, Selector};
use caravel_api::table::Column;
use caravel_api::{ApiError, selector};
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
    /// `metrics.k8s.io`
    fn group(&self) -> &'static str;

    /// The preferred one first.
    fn versions(&self) -> &'static [&'static str];

    /// What there is to ask for, as discovery tells it.
    fn resources(&self, version: &str) -> Vec<ApiResource>;

    /// Whether every server knows the resources by itself. Otherwise a server that does not lead asks the leader for them.
    fn resources_are_fixed(&self) -> bool {
        true
    }

    /// The kinds as OpenAPI v3 has them, by full names; definitions of `meta.v1` may be referred to. Without any, `kubectl explain`
    /// knows nothing of the group.
    fn schemas(&self, _version: &str) -> Map<String, Value> {
        Map::new()
    }

    /// A `get` or a `list`, authorized, on the server that leads. What is not known yet is 503, never a guess. The answer keeps to
    /// what was authorized: what belongs to the whole cluster is not found below a namespace, and a list heeds [`ComputedRequest::fields`].
    async fn answer(&self, asked: &ComputedRequest<'_>) -> Result<ComputedResponse, ApiError>;
}

/// One resource of a group, as discovery lists it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiResource {
    /// `pods`, or with what is asked of them: `pods/http_requests`.
    pub name: Cow<'static, str>,
    pub singular_name: &'static str,
    pub namespaced: bool,
    pub kind: &'static str,
    pub verbs: &'static [&'static str],
}

/// A request to a computed API, with the attributes that were authorized.
pub struct ComputedRequest<'a> {
    pub version: &'a str,
    /// Empty: of all namespaces, or of none.
    pub namespace: &'a str,
    pub resource: &'a str,
    /// Empty: all of them.
    pub name: &'a str,
    /// `http_requests` of `pods/*/http_requests`.
    pub subresource: &'a str,
    /// Whether rows of a table are wanted, and so [`Item::cells`].
    pub table: bool,
    query: &'a Query,
    info: &'a RequestInfo,
}

impl ComputedRequest<'_> {
    /// A parameter of the query that is not empty.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.query.text(name)
    }

    /// The label selector in `parameter`; without one, everything.
    ///
    /// # Errors
    /// 400 for text that is no selector.
    pub fn labels(&self, parameter: &str) -> Result<Selector, ApiError> {
        self.query
            .text(parameter)
            .map_or_else(|| Ok(Selector::everything()), Selector::parse)
            .map_err(bad)
    }

    /// The requirements of `fieldSelector`, each of one of the fields `known`.
    ///
    /// # Errors
    /// 400, in upstream's words for a field that cannot be selected by.
    pub fn fields(&self, known: &[&str]) -> Result<Vec<FieldRequirement>, ApiError> {
        if let Some(unclear) = &self.info.unclear {
            return Err(ApiError::bad_request(unclear.to_string()));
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

fn bad(error: selector::BadSelector) -> ApiError {
    ApiError::bad_request(error.to_string())
}

/// The object or list that a computed API returns.
pub struct ComputedResponse {
    kind: &'static str,
    list: bool,
    items: Vec<Item>,
    columns: Vec<Column>,
}

/// One object: JSON without `kind` and `apiVersion`, and what stands in its row of a table.
pub struct Item {
    object: Vec<u8>,
    cells: Vec<Value>,
}

impl Item {
    /// `cells` are as many as the answer's columns, or none where no table was asked for.
    ///
    /// # Errors
    /// 500 for what cannot be written as JSON.
    pub fn new(object: &impl Serialize, cells: Vec<Value>) -> Result<Self, ApiError> {
        let object = serde_json::to_vec(object).map_err(ApiError::internal)?;
        Ok(Self { object, cells })
    }
}

impl ComputedResponse {
    /// An object of this kind.
    #[must_use]
    pub fn one(kind: &'static str, item: Item) -> Self {
        Self {
            kind,
            list: false,
            items: vec![item],
            columns: Vec::new(),
        }
    }

    /// A list; `kind` is the list's own: `PodMetricsList`.
    #[must_use]
    pub fn list(kind: &'static str, items: Vec<Item>) -> Self {
        Self {
            kind,
            list: true,
            items,
            columns: Vec::new(),
        }
    }

    /// Can be shown as a table with these columns. What cannot is shown as it is.
    #[must_use]
    pub fn with_columns(self, columns: Vec<Column>) -> Self {
        Self { columns, ..self }
    }
}

/// The groups of one server.
pub(crate) struct Groups {
    apis: Vec<Arc<dyn ComputedApi>>,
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

/// The latest resource list from the leader and the time of its arrival, by path.
pub(crate) type DiscoveryCache = Mutex<BTreeMap<String, (Instant, Vec<Value>)>>;
