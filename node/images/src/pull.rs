//! Pulls an image into the node's [`ImageStore`]. Every byte is verified, and the image becomes
//! visible only when it is complete. A pull passes through three layers of functions:
//!
//! 1. `pull_with` merges concurrent pulls of the same image.
//! 2. `pull_from_any` tries each endpoint of the registry, including its mirrors, with each login.
//!    If all of them fail, it may try other nodes.
//! 3. `Pull::run` is one such attempt. It resolves the tag, fetches the manifest and the
//!    configuration, downloads the layers, and adds the image to the store.
//!
//! A *peer* is another node of the cluster. A *document* is an OCI index, manifest or
//! configuration.

pub mod config_file;
pub mod credentials;
mod download;
mod failure;
pub mod flights;
mod peers;
pub mod registries;
pub mod repository;
mod shared;
#[cfg(test)]
mod suite_tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crate::formats::manifest::Descriptor;
use crate::formats::platform::{self, Documents};
use crate::formats::reference::{Reference, is_digest};
use crate::image::Image;
use crate::mutex::lock;
use crate::sharing::Peers;
use crate::store::ImageStore;
use crate::store::blobs::digest_of;
use crate::store::ingest;
use crate::store::lease::Lease;
use crate::unpack::IndexEntry;
use caravel_host::spawn_blocking;
use credentials::{Credential, Login};
use failure::Failure;
use flights::{PullError, Pulled, Reason};
use peers::{PeerLimits, Swarm};
use repository::Repository;

/// The parts of an image that a pull may get from other nodes.
#[derive(Clone)]
pub enum PeerUse {
    Nothing,
    /// Only layers may come from peers. The manifest must come from the registry.
    Layers(Arc<dyn Peers>),
    /// Layers may come from peers, and so may a whole image if the pull from the registry fails.
    /// Peers offer only the images that they pulled without credentials (*shared* images).
    Images(Arc<dyn Peers>),
}

impl ImageStore {
    /// Pulls `reference` even if it is present, since the tag may have moved and the credentials
    /// must be checked. The credentials are tried in order, followed by the login of
    /// `registries.yaml` or anonymous access.
    pub async fn pull(
        &self,
        reference: &str,
        credentials: &[Credential],
    ) -> Result<Image, PullError> {
        let pulled = self.pull_with(reference, credentials, PeerUse::Nothing);
        Ok(pulled.await?.image)
    }

    /// As [`Self::pull`], but may also download from peers.
    pub async fn pull_with(
        &self,
        reference: &str,
        credentials: &[Credential],
        peer_use: PeerUse,
    ) -> Result<Pulled, PullError> {
        let name = Reference::parse(reference).map_err(|error| PullError {
            reason: Reason::InvalidImageName,
            message: error.to_string(),
        })?;
        if is_digest(reference) {
            return Err(PullError {
                reason: Reason::ErrImagePull,
                message: format!("{reference} is an image ID, which cannot be pulled"),
            });
        }
        // Concurrent pulls with the same key run only once, and share the result.
        let allows_peer_images = matches!(peer_use, PeerUse::Images(_));
        let key = (name.to_string(), credentials.to_vec(), allows_peer_images);
        self.inner
            .flights
            .join(
                key,
                Box::pin(self.pull_from_any(&name, credentials, &peer_use)),
            )
            .await
    }

    async fn pull_from_any(
        &self,
        name: &Reference,
        credentials: &[Credential],
        peer_use: &PeerUse,
    ) -> Result<Pulled, PullError> {
        let peers = match peer_use {
            PeerUse::Nothing => None,
            PeerUse::Layers(peers) | PeerUse::Images(peers) => Some(peers),
        };
        let registry_digest = Mutex::default();
        let registries = lock(&self.inner.registries).clone();
        let failed = |cause: String| PullError {
            reason: Reason::ErrImagePull,
            message: format!("failed to pull and unpack image \"{name}\": {cause}"),
        };
        // Files that are pinned under this lease are safe from garbage collection.
        let store = self.clone();
        let lease = spawn_blocking(move || store.inner.lease())
            .await
            .map_err(|error| failed(error.to_string()))?;
        let mut failures = Vec::new();
        for endpoint in
            registries.endpoints(&name.registry, self.inner.settings.disable_default_endpoint)
        {
            // Try each credential, and then the login of `registries.yaml` or anonymous access. A
            // credential's *proofs* are strings that identify it without revealing its password.
            let mut attempts: Vec<(Option<Login>, Vec<String>)> = credentials
                .iter()
                .map(|credential| (Some(credential.login.clone()), credential.proofs()))
                .collect();
            attempts.push((endpoint.login.clone(), Vec::new()));
            for (login, proofs) in attempts {
                let pulled = match Repository::new(&endpoint, name, login).await {
                    Ok(repository) => {
                        Pull {
                            store: self,
                            name,
                            repository,
                            lease: &lease,
                            peers,
                            registry_digest: &registry_digest,
                            cached_paths: Mutex::default(),
                        }
                        .run(proofs)
                        .await
                    }
                    Err(error) => Err(error.into()),
                };
                let failure = match pulled {
                    Ok(image) => return Ok(image),
                    Err(failure) => failure,
                };
                tracing::debug!(image = %name, endpoint = endpoint.host, %failure, "pull failed");
                list_failure(&mut failures, &endpoint.host, &failure);
                // Try the next login if that may help. A local failure aborts the pull. After any
                // other failure, try the next endpoint.
                match failure {
                    Failure::Registry(error) if error.may_depend_on_login() => {}
                    Failure::Store(_) | Failure::Disk { .. } => {
                        return Err(failed(failures.join("; ")));
                    }
                    _ => break,
                }
            }
        }
        if let PeerUse::Images(peers) = peer_use {
            let registry_digest = lock(&registry_digest).take();
            match Box::pin(shared::pull(self, peers, name, registry_digest, &lease)).await {
                Ok(pulled) => return Ok(pulled),
                Err(failure) => failures.push(format!("peers: {failure}")),
            }
        }
        Err(failed(failures.join("; ")))
    }

    /// Stores a verified manifest and its configuration under `lease`. Returns the manifest's digest.
    async fn put_documents(
        &self,
        manifest: Vec<u8>,
        config: Vec<u8>,
        lease: &Lease,
    ) -> Result<String, Failure> {
        let store = self.inner.clone();
        let lease = lease.clone();
        spawn_blocking(move || {
            let _guard = store.block_gc()?;
            store.blobs.put(&config)?;
            let digest = store.blobs.put(&manifest)?;
            store.pin_image(&lease, &digest)?;
            Ok(digest)
        })
        .await
    }

    /// Stores the OCI index of a shared image that has just been added, for peers that pull the
    /// image by digest.
    async fn store_index_for_peers(&self, index: Option<Vec<u8>>) {
        let Some(index) = index else { return };
        let store = self.inner.clone();
        let store_index = move || {
            if store.is_sharing() {
                let _guard = store.block_gc()?;
                store.blobs.put(&index)?;
            }
            Ok::<_, Failure>(())
        };
        if let Err(error) = spawn_blocking(store_index).await {
            tracing::warn!(%error, "an image's index is not kept for peers");
        }
    }
}

/// Adds `HOST: CAUSE` to `failures`, unless it is already listed.
fn list_failure(failures: &mut Vec<String>, host: &str, failure: &Failure) {
    let prefix = format!("{host}: ");
    let cause = failure.to_string();
    let text = format!("{prefix}{}", cause.trim_start_matches(&prefix));
    if !failures.contains(&text) {
        failures.push(text);
    }
}

/// The image that a reference currently names.
struct Resolved {
    /// The digest of the image's index, or of its manifest if it has no index.
    top_digest: String,
    /// The digest of the manifest for this machine, if the store already has the image.
    stored_manifest_digest: Option<String>,
}

/// One attempt, at one endpoint with one login.
struct Pull<'a> {
    store: &'a ImageStore,
    name: &'a Reference,
    repository: Repository,
    lease: &'a Lease,
    peers: Option<&'a Arc<dyn Peers>>,
    /// The digest to which a registry endpoint has resolved the reference. If the pull then falls
    /// back to peers, they must supply the image with this digest.
    registry_digest: &'a Mutex<Option<String>>,
    /// The paths of the documents that are cached in the download directory, `ingest/`, until the
    /// pull succeeds. Fetching the documents on each retry would use up Docker Hub's rate limit.
    cached_paths: Mutex<Vec<PathBuf>>,
}

impl Pull<'_> {
    /// Runs the attempt. If the registry required the login, `proofs` are stored with the image, so
    /// that only pods with the same credentials may use it.
    async fn run(self, mut proofs: Vec<String>) -> Result<Pulled, Failure> {
        // Where the downloaded layers came from.
        let mut origins = BTreeSet::new();
        // The OCI index of a shared image, which is kept so that peers can pull by its digest.
        let mut index_for_peers = None;
        let Resolved {
            top_digest,
            stored_manifest_digest,
        } = self.resolve().await?;
        let manifest_digest = match stored_manifest_digest {
            Some(manifest_digest) => manifest_digest,
            None => {
                let manifest_digest = self.fetch_documents(&top_digest).await?;
                let has_index = top_digest != manifest_digest;
                if has_index && self.repository.is_anonymous() {
                    index_for_peers = self.cached_document(&top_digest).await?;
                }
                let by_digest = Reference {
                    digest: Some(top_digest.clone()),
                    ..self.name.clone()
                };
                // The swarm is the set of peers that are asked for layers before the registry.
                let swarm = match self.peers {
                    Some(peers) => Some(
                        Swarm::new(self.store, peers, &by_digest, PeerLimits::WITH_REGISTRY).await,
                    ),
                    None => None,
                };
                let sources = download::LayerSources {
                    store: self.store,
                    registry: Some(&self.repository),
                    peers: self.peers.map(|peers| &**peers),
                    name: self.name.name(),
                    lease: self.lease,
                };
                origins = sources
                    .download_layers(&manifest_digest, swarm.as_ref())
                    .await?;
                manifest_digest
            }
        };
        // The image is stored as `REPOSITORY@DIGEST`, and under its tag if it was pulled by tag.
        let mut references = vec![self.name.at(&top_digest)];
        if self.name.digest.is_none() {
            references.push(self.name.to_string());
        }
        // If the registry never asked for the login, every pod may use the image.
        if !self.repository.has_sent_login() {
            proofs.clear();
        }
        let image = self
            .store
            .commit(
                manifest_digest,
                IndexEntry {
                    references,
                    proofs,
                    moves_existing_tags: true,
                    is_shared: self.repository.is_anonymous(),
                    is_peer_tag: false,
                    is_pinned: false,
                },
                self.lease,
            )
            .await?;
        self.store.store_index_for_peers(index_for_peers).await;
        // The pull has succeeded, so no retry needs the cached documents.
        let cached_paths = std::mem::take(&mut *lock(&self.cached_paths));
        spawn_blocking(move || {
            for path in &cached_paths {
                _ = std::fs::remove_file(path);
            }
        })
        .await;
        Ok(Pulled {
            image,
            origins,
            resolved_by: None,
        })
    }

    /// Asks the registry which image the reference names, and looks for that image in the store.
    async fn resolve(&self) -> Result<Resolved, Failure> {
        let required_digest = self.name.digest.as_deref();
        let tag = self.name.tag.as_deref().unwrap_or("latest");
        let digest_or_tag = required_digest.unwrap_or(tag);
        // Try HEAD first, which does not count against a registry's rate limit. It suffices if this
        // node has the announced image or document.
        let announced = self.repository.head(digest_or_tag).await?;
        if let Some(top_digest) = announced
            && required_digest.is_none_or(|required| required == top_digest)
        {
            *lock(self.registry_digest) = Some(top_digest.clone());
            let stored_manifest_digest = self.pin_if_stored(&top_digest).await?;
            if stored_manifest_digest.is_some()
                || self.cached_document(&top_digest).await?.is_some()
            {
                return Ok(Resolved {
                    top_digest,
                    stored_manifest_digest,
                });
            }
        }
        // Otherwise GET the document. In a pull by tag, its content determines the digest.
        let bytes = self.repository.manifest(digest_or_tag).await?;
        let top_digest = match required_digest {
            Some(required) => required.to_owned(),
            None => digest_of(&bytes),
        };
        download::verify(&top_digest, digest_of(&bytes))?;
        *lock(self.registry_digest) = Some(top_digest.clone());
        let stored_manifest_digest = self.pin_if_stored(&top_digest).await?;
        if stored_manifest_digest.is_none() {
            self.cache_document(&top_digest, bytes).await?;
        }
        Ok(Resolved {
            top_digest,
            stored_manifest_digest,
        })
    }

    /// Returns the digest of the manifest if the store already has the image `digest`, and protects
    /// the image from garbage collection.
    ///
    /// Only an image from this repository counts. Otherwise a pod could get someone else's private
    /// image, by pulling from a registry that merely announces that image's digest.
    async fn pin_if_stored(&self, digest: &str) -> Result<Option<String>, Failure> {
        let store = self.store.clone();
        let lease = self.lease.clone();
        let reference = self.name.at(digest);
        spawn_blocking(move || {
            let _guard = store.inner.block_gc()?;
            let mut copy_of_references = store.inner.index()?.references;
            let Some(manifest_digest) = copy_of_references.remove(&reference) else {
                return Ok(None);
            };
            store.inner.pin_image(&lease, &manifest_digest)?;
            Ok(Some(manifest_digest))
        })
        .await
    }

    /// Stores the manifest for this machine and its configuration. Returns the manifest's digest.
    async fn fetch_documents(&self, top_digest: &str) -> Result<String, Failure> {
        let (digest, document) = platform::select(self, top_digest).await?;
        let manifest = self.manifest(&digest).await?;
        let config = self.config(&document.config.unwrap_or_default()).await?;
        self.store.put_documents(manifest, config, self.lease).await
    }

    /// Returns the path at which a document is cached. The path is protected from garbage
    /// collection, and is noted for deletion after a successful pull.
    async fn document_path(&self, digest: &str) -> Result<PathBuf, Failure> {
        let path = ingest::path(
            self.store.inner.blobs.download_directory(),
            &self.name.name(),
            digest,
        )
        .with_extension("json");
        lock(&self.cached_paths).push(path.clone());
        let store = self.store.inner.clone();
        let lease = self.lease.clone();
        Ok(spawn_blocking(move || store.pin(&lease, &path).map(|()| path)).await?)
    }

    async fn cached_document(&self, digest: &str) -> Result<Option<Vec<u8>>, Failure> {
        let path = self.document_path(digest).await?;
        let digest = digest.to_owned();
        let read = move || {
            std::fs::read(path)
                .ok()
                .filter(|bytes| digest_of(bytes) == digest)
        };
        Ok(spawn_blocking(read).await)
    }

    /// Verifies `bytes` against `digest`, and caches them in `ingest/`.
    async fn cache_document(&self, digest: &str, bytes: Vec<u8>) -> Result<Vec<u8>, Failure> {
        let path = self.document_path(digest).await?;
        let expected = digest.to_owned();
        spawn_blocking(move || {
            download::verify(&expected, digest_of(&bytes))?;
            let write = || {
                let mut file = std::fs::File::create(&path)?;
                crate::store::space::ensure_free(&file)?;
                std::io::Write::write_all(&mut file, &bytes)
            };
            write().map_err(|source| Failure::Disk { path, source })?;
            Ok(bytes)
        })
        .await
    }
}

impl Documents for Pull<'_> {
    type Error = Failure;

    async fn manifest(&self, digest: &str) -> Result<Vec<u8>, Failure> {
        // This rejects a malformed digest before the digest becomes part of a path or a URL.
        self.store.inner.blobs.path(digest)?;
        match self.cached_document(digest).await? {
            Some(bytes) => Ok(bytes),
            None => {
                self.cache_document(digest, self.repository.manifest(digest).await?)
                    .await
            }
        }
    }

    async fn config(&self, blob: &Descriptor) -> Result<Vec<u8>, Failure> {
        // This rejects a malformed digest, as in `manifest`.
        self.store.inner.blobs.path(&blob.digest)?;
        match self.cached_document(&blob.digest).await? {
            Some(bytes) => Ok(bytes),
            None => {
                self.cache_document(&blob.digest, self.repository.config(&blob.digest).await?)
                    .await
            }
        }
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
