//! Lists the resources that extension servers store, and their objects.

use crate::aggregation::Aggregator;
use crate::aggregation::{name, remotes};
use crate::internal::Internal;
use crate::request::offload;
use crate::request::query::escape;
use caravel_api::ApiError;
use caravel_registry::aggregation::group_version;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ListMeta, ObjectMeta};
use serde::Deserialize;
use serde_json::Value;

const PAGE: usize = 500;
/// Of one kind. A server that has more, or never ends its list, is an error.
const MOST_PAGES: usize = 200;

/// A kind that can be listed and deleted.
pub(super) struct StoredKind {
    pub api_version: String,
    pub kind: String,
    pub plural: String,
    pub namespaced: bool,
    pub deletes_collections: bool,
}

impl StoredKind {
    fn read(api_version: &str, resource: &Value) -> Option<StoredKind> {
        let can = |verb: &str| {
            let mut verbs = resource["verbs"].as_array().into_iter().flatten();
            verbs.any(|own| own == verb)
        };
        let plural = resource["name"]
            .as_str()
            .filter(|name| !name.contains('/'))?;
        (can("list") && can("delete")).then(|| StoredKind {
            api_version: api_version.to_owned(),
            kind: resource["kind"].as_str().unwrap_or_default().to_owned(),
            plural: escape(plural),
            namespaced: resource["namespaced"] == true,
            deletes_collections: can("deletecollection"),
        })
    }

    /// The path of its objects in a namespace, or of all.
    pub fn collection(&self, namespace: Option<&str>) -> String {
        collection(
            &self.api_version,
            &self.plural,
            namespace.filter(|_| self.namespaced),
        )
    }

    pub fn path(&self, namespace: Option<&str>, name: &str) -> String {
        format!("{}/{}", self.collection(namespace), escape(name))
    }
}

pub(super) fn collection(api_version: &str, plural: &str, namespace: Option<&str>) -> String {
    let root = if api_version.contains('/') {
        "apis"
    } else {
        "api"
    };
    match namespace {
        Some(namespace) => format!(
            "/{root}/{api_version}/namespaces/{}/{plural}",
            escape(namespace)
        ),
        None => format!("/{root}/{api_version}/{plural}"),
    }
}

/// Those of the servers that answer, and an error for each that does not.
pub(super) fn kinds(aggregator: &Aggregator) -> (Vec<StoredKind>, Vec<ApiError>) {
    let (mut kinds, mut failures) = (Vec::new(), Vec::new());
    for api in remotes(&aggregator.store.snapshot()) {
        let (group, version) = group_version(&api);
        // Metrics are no objects, and a broken adapter is too common to let it hold anything up.
        if aggregator.computed.find(group).is_some() {
            continue;
        }
        let api_version = format!("{group}/{version}");
        match aggregator.backends.lock().get(name(&api)) {
            Some(served) => {
                let resources = served.resources.iter();
                kinds.extend(resources.filter_map(|one| StoredKind::read(&api_version, one)));
            }
            None => failures.push(ApiError::unavailable(format!(
                "the APIService {} is unavailable: repair or delete it",
                name(&api)
            ))),
        }
    }
    (kinds, failures)
}

/// An object, as far as its owners and its deletion go.
#[derive(Deserialize)]
pub(super) struct Item {
    #[serde(default)]
    pub metadata: ObjectMeta,
}

#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    metadata: ListMeta,
    /// May be null, but not missing: what is no list must not pass for an empty one.
    #[serde(deserialize_with = "Option::deserialize")]
    items: Option<Vec<Item>>,
}

impl Internal {
    /// As [`listed`](Self::listed); a kind that is announced and cannot be listed holds nothing, as for upstream.
    pub(super) async fn held_in(&self, collection: &str) -> Result<Vec<ObjectMeta>, ApiError> {
        match self.listed(collection).await {
            Err(error) if matches!(error.code, 404 | 405) => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// The metadata of a collection's objects.
    pub(super) async fn listed(&self, collection: &str) -> Result<Vec<ObjectMeta>, ApiError> {
        let (mut all, mut token) = (Vec::new(), String::new());
        for _ in 0..MOST_PAGES {
            let page = self
                .read(&format!("{collection}?limit={PAGE}&continue={token}"))
                .await?;
            let page = offload::run(page.len(), || serde_json::from_slice::<Page>(&page)).await;
            let page = page.map_err(ApiError::internal)?;
            all.extend(page.items.into_iter().flatten().map(|item| item.metadata));
            token = escape(&page.metadata.continue_.unwrap_or_default());
            if token.is_empty() {
                return Ok(all);
            }
        }
        Err(ApiError::internal(format!(
            "{collection} has more than {MOST_PAGES} pages"
        )))
    }
}
