//! The interface to a node's images, as used by pods, the Node's status and garbage collection.

use std::collections::BTreeSet;
use std::path::PathBuf;

use async_trait::async_trait;

use crate::image::Image;
use crate::pull::PeerUse;
use crate::pull::credentials::Credential;
use crate::pull::flights::{PullError, Pulled};
use crate::store::settings::Settings;
use crate::store::{ImageStore, StoreError};

/// An [`ImageStore`] or its fake. The synchronous methods block on the disk.
#[async_trait]
pub trait Images: Send + Sync {
    /// Pulls an image for a pod of `namespace`, even if it is present. Unpacking is scheduled
    /// fairly between namespaces. `peers` says what may be downloaded from other nodes.
    async fn pull_for(
        &self,
        namespace: &str,
        reference: &str,
        credentials: &[Credential],
        peers: PeerUse,
    ) -> Result<Pulled, PullError>;
    fn settings(&self) -> &Settings;
    /// Finds an image by name, digest reference or ID. It checks no credentials.
    fn get(&self, reference: &str) -> Result<Option<Image>, StoreError>;
    /// As [`Self::get`], but a private image is found only with one of the credentials that pulled it.
    fn get_for(
        &self,
        reference: &str,
        credentials: &[Credential],
    ) -> Result<Option<Image>, StoreError>;
    /// Lists every image that has a reference, ordered by ID.
    fn list(&self) -> Result<Vec<Image>, StoreError>;
    /// As [`Self::list`], for the Node's `status.images`. It omits the tags that were resolved by
    /// another node instead of a registry.
    fn list_for_status(&self) -> Result<Vec<Image>, StoreError>;
    /// Returns the IDs of the images that must not be collected.
    fn pinned(&self) -> BTreeSet<String>;
    /// Removes one reference, and returns whether it existed. The layers stay until the next collection.
    fn remove(&self, reference: &str) -> Result<bool, StoreError>;
    /// Deletes the layers that are neither referenced nor `in_use`. Returns the bytes freed, or `None` if the store is busy.
    fn try_gc(&self, in_use: &BTreeSet<PathBuf>) -> Result<Option<u64>, StoreError>;
    /// Deletes the remains of interrupted pulls, and returns the bytes freed.
    fn collect_leftovers(&self) -> Result<u64, StoreError>;

    /// As [`Self::try_gc`], but a busy store counts as nothing freed.
    fn gc(&self, in_use: &BTreeSet<PathBuf>) -> Result<u64, StoreError> {
        Ok(self.try_gc(in_use)?.unwrap_or(0))
    }
}

#[async_trait]
impl Images for ImageStore {
    async fn pull_for(
        &self,
        namespace: &str,
        reference: &str,
        credentials: &[Credential],
        peers: PeerUse,
    ) -> Result<Pulled, PullError> {
        let store = self.for_namespace(namespace);
        store.pull_with(reference, credentials, peers).await
    }

    fn settings(&self) -> &Settings {
        Self::settings(self)
    }

    fn get(&self, reference: &str) -> Result<Option<Image>, StoreError> {
        Self::get(self, reference)
    }

    fn get_for(
        &self,
        reference: &str,
        credentials: &[Credential],
    ) -> Result<Option<Image>, StoreError> {
        Self::get_for(self, reference, credentials)
    }

    fn list(&self) -> Result<Vec<Image>, StoreError> {
        Self::list(self)
    }

    fn list_for_status(&self) -> Result<Vec<Image>, StoreError> {
        Self::list_for_status(self)
    }

    fn pinned(&self) -> BTreeSet<String> {
        Self::pinned(self)
    }

    fn remove(&self, reference: &str) -> Result<bool, StoreError> {
        Self::remove(self, reference)
    }

    fn try_gc(&self, in_use: &BTreeSet<PathBuf>) -> Result<Option<u64>, StoreError> {
        Self::try_gc(self, in_use)
    }

    fn collect_leftovers(&self) -> Result<u64, StoreError> {
        Self::collect_leftovers(self)
    }
}
