//! Lists the resources that extension (aggregated) API servers store, and their objects. `Internal`
//! is the API server's in-process client.

use crate::forwarding::aggregation::Aggregator;
use crate::forwarding::aggregation::{name, remotes};
use crate::request::offload;
use crate::transport::internal::Internal;
use caravel_api::ApiError;
use caravel_api::percent;
use caravel_registry::aggregation::group_version;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ListMeta, ObjectMeta};
use serde::Deserialize;
use serde_json::Value;

const PAGE_SIZE: usize = 500;
/// The most pages of one list. A server that returns more, or never ends its list, causes an error.
const MAX_PAGES: usize = 200;

/// A kind that an extension server stores, and that can be listed and deleted.
pub(super) struct StoredKind {
    pub api_version: String,
    pub kind: String,
    pub plural: String,
    pub namespaced: bool,
    pub deletes_collections: bool,
}

impl StoredKind {
    fn read(api_version: &str, resource: &Value) -> Option<StoredKind> {
        let has_verb = |verb: &str| {
            let mut verbs = resource["verbs"].as_array().into_iter().flatten();
            verbs.any(|own| own == verb)
        };
        let plural = resource["name"]
            .as_str()
            .filter(|name| !name.contains('/'))?;
        (has_verb("list") && has_verb("delete")).then(|| StoredKind {
            api_version: api_version.to_owned(),
            kind: resource["kind"].as_str().unwrap_or_default().to_owned(),
            plural: percent::encode(plural),
            namespaced: resource["namespaced"] == true,
            deletes_collections: has_verb("deletecollection"),
        })
    }

    /// The path of this kind's collection in a namespace, or across all namespaces.
    pub fn collection(&self, namespace: Option<&str>) -> String {
        collection(
            &self.api_version,
            &self.plural,
            namespace.filter(|_| self.namespaced),
        )
    }

    pub fn path(&self, namespace: Option<&str>, name: &str) -> String {
        format!("{}/{}", self.collection(namespace), percent::encode(name))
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
            percent::encode(namespace)
        ),
        None => format!("/{root}/{api_version}/{plural}"),
    }
}

/// Returns the kinds of all available extension servers, and an error for each server that is
/// unavailable.
pub(super) fn kinds(aggregator: &Aggregator) -> (Vec<StoredKind>, Vec<ApiError>) {
    let (mut kinds, mut failures) = (Vec::new(), Vec::new());
    for api in remotes(&aggregator.store.snapshot()) {
        let (group, version) = group_version(&api);
        // Skip the metrics APIs, which are the groups in `computed`. They store no objects, and a
        // broken metrics adapter is too common to let it block deletions.
        if aggregator.computed.find(group).is_some() {
            continue;
        }
        let api_version = format!("{group}/{version}");
        // `backends` has the discovery document of each available extension server.
        match aggregator.backends.lock().get(name(&api)) {
            Some(served) => {
                let resources = served.resources.iter();
                kinds.extend(
                    resources.filter_map(|resource| StoredKind::read(&api_version, resource)),
                );
            }
            None => failures.push(ApiError::unavailable(format!(
                "the APIService {} is unavailable: repair or delete it",
                name(&api)
            ))),
        }
    }
    (kinds, failures)
}

/// An object of which only the metadata is decoded.
#[derive(Deserialize)]
pub(super) struct Item {
    #[serde(default)]
    pub metadata: ObjectMeta,
}

#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    metadata: ListMeta,
    /// May be null, but not missing: a response that is not a list must not be taken for an empty one.
    #[serde(deserialize_with = "Option::deserialize")]
    items: Option<Vec<Item>>,
}

impl Internal {
    /// Like [`list_metadata`](Self::list_metadata), but treats a 404 or a 405 as an empty list, as
    /// upstream does. A server may name a kind in discovery without serving it.
    pub(super) async fn list_if_served(
        &self,
        collection: &str,
    ) -> Result<Vec<ObjectMeta>, ApiError> {
        match self.list_metadata(collection).await {
            Err(error) if matches!(error.code, 404 | 405) => Ok(Vec::new()),
            result => result,
        }
    }

    /// The metadata of a collection's objects.
    pub(super) async fn list_metadata(
        &self,
        collection: &str,
    ) -> Result<Vec<ObjectMeta>, ApiError> {
        let (mut all, mut token) = (Vec::new(), String::new());
        for _ in 0..MAX_PAGES {
            let page = self
                .read(&format!("{collection}?limit={PAGE_SIZE}&continue={token}"))
                .await?;
            let page = offload::run(page.len(), || serde_json::from_slice::<Page>(&page)).await;
            let page = page.map_err(ApiError::internal)?;
            all.extend(page.items.into_iter().flatten().map(|item| item.metadata));
            token = percent::encode(&page.metadata.continue_.unwrap_or_default());
            if token.is_empty() {
                return Ok(all);
            }
        }
        Err(ApiError::internal(format!(
            "{collection} has more than {MAX_PAGES} pages"
        )))
    }
}
