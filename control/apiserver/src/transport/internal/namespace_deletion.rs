//! Deletes the objects that extension (aggregated) API servers store in a terminating namespace.
//!
//! An unavailable extension server blocks the namespace's deletion, because that server's objects
//! would otherwise reappear in a new namespace of the same name.
//!
//! `Internal` is the API server's in-process client.

use super::resources::{self, StoredKind};
use crate::transport::internal::Internal;
use caravel_api::ApiError;
use serde_json::json;

impl Internal {
    /// Deletes all objects that extension servers store in `namespace`.
    ///
    /// # Errors
    /// An extension server is unavailable, rejects a request, or still has objects. The message names the server.
    pub async fn empty_extensions(&self, namespace: &str) -> Result<(), ApiError> {
        // `failures` starts with the extension servers whose kinds could not be discovered.
        let (kinds, mut failures) = resources::kinds(&self.loopback.aggregator);
        for kind in kinds.iter().filter(|kind| kind.namespaced) {
            if let Err(error) = self.delete_all_of_kind(kind, namespace).await {
                let why = format!("{} of {}: {}", kind.plural, kind.api_version, error.message);
                failures.push(ApiError::unavailable(why));
            }
        }
        failures.into_iter().next().map_or(Ok(()), Err)
    }

    async fn delete_all_of_kind(&self, kind: &StoredKind, namespace: &str) -> Result<(), ApiError> {
        let collection = kind.collection(Some(namespace));
        let objects = self.list_if_served(&collection).await?;
        let paths = match (objects.is_empty(), kind.deletes_collections) {
            (true, _) => return Ok(()),
            (_, true) => vec![collection.clone()],
            (_, false) => objects
                .iter()
                .filter_map(|meta| Some(kind.path(Some(namespace), meta.name.as_ref()?)))
                .collect(),
        };
        for path in paths {
            self.remove(&path, json!({})).await?;
        }
        match self.list_if_served(&collection).await?.is_empty() {
            true => Ok(()),
            false => Err(ApiError::unavailable("some objects remain")),
        }
    }
}
