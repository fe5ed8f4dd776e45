//! Deletes what extension servers hold in a namespace that is being deleted.
//!
//! A server that does not answer keeps the namespace: its objects would otherwise show up in the next one of that name.

use super::{name, remotes};
use crate::internal::Internal;
use caravel_api::ApiError;
use caravel_registry::aggregation::group_version;
use serde_json::Value;

/// Objects that are deleted one by one in one call, where a kind has no `deletecollection`.
const BATCH: usize = 100;

impl Internal {
    /// # Errors
    /// An extension server is unavailable or refuses, or objects remain in it. The message names it.
    pub async fn empty_extensions(&self, namespace: &str) -> Result<(), ApiError> {
        let server = self.api();
        let mut first_failure = None;
        for api in remotes(&server.store.snapshot()) {
            let (group, version) = group_version(&api);
            // Metrics are no objects, and a broken adapter is too common to hold up every namespace.
            if server.answered.find(group).is_some() {
                continue;
            }
            let served = server.backends.lock().get(name(&api)).cloned();
            let Some(served) = served else {
                first_failure.get_or_insert(format!(
                    "the APIService {} is unavailable: repair or delete it",
                    name(&api)
                ));
                continue;
            };
            for resource in served.resources.iter() {
                let plural = resource["name"].as_str().unwrap_or_default();
                let can = |verb: &str| {
                    let mut verbs = resource["verbs"].as_array().into_iter().flatten();
                    verbs.any(|own| own == verb)
                };
                let holds_objects = resource["namespaced"] == true && !plural.contains('/');
                if !(holds_objects && can("list") && can("delete")) {
                    continue;
                }
                let path = format!("/apis/{group}/{version}/namespaces/{namespace}/{plural}");
                if let Err(error) = self.empty(&path, can("deletecollection")).await {
                    first_failure.get_or_insert(format!("{plural}.{group}: {}", error.message));
                }
            }
        }
        first_failure.map_or(Ok(()), |why| Err(ApiError::unavailable(why)))
    }

    async fn empty(&self, collection: &str, at_once: bool) -> Result<(), ApiError> {
        let names = self.names(collection).await?;
        let paths = match (names.is_empty(), at_once) {
            (true, _) => return Ok(()),
            (_, true) => vec![collection.to_owned()],
            (_, false) => names
                .iter()
                .map(|name| format!("{collection}/{}", crate::query::escape(name)))
                .collect(),
        };
        for path in paths {
            match self.remove(&path).await {
                Err(error) if !error.is_not_found() => return Err(error),
                _ => {}
            }
        }
        match self.names(collection).await?.is_empty() {
            true => Ok(()),
            false => Err(ApiError::unavailable("some objects remain")),
        }
    }

    async fn names(&self, collection: &str) -> Result<Vec<String>, ApiError> {
        let list = self.read(&format!("{collection}?limit={BATCH}")).await?;
        let list: Value = serde_json::from_slice(&list).map_err(ApiError::internal)?;
        let items = list["items"].as_array().into_iter().flatten();
        let names = items.filter_map(|item| item["metadata"]["name"].as_str());
        Ok(names.take(BATCH).map(str::to_owned).collect())
    }
}
