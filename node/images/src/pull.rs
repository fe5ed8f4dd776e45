//! Pulls an image from a registry: mirrors in order, every byte verified, nothing visible before the whole image is there.
//!
//! A tag is checked with HEAD, which registries do not count against their limits. What the store has from one repository is no
//! answer for another: a registry that merely names the digest of a private image does not get it.

mod download;

use std::path::PathBuf;
use std::sync::Mutex;

use futures::{StreamExt, TryStreamExt};

use crate::blobs::digest_of;
use crate::credentials::{Credential, Login};
use crate::flights::{PullError, Reason};
use crate::image::Image;
use crate::ingest;
use crate::lease::Lease;
use crate::manifest::Descriptor;
use crate::platform::{self, Documents};
use crate::reference::{Reference, is_digest};
use crate::repository::Repository;
use crate::spawn::{blocking, lock};
use crate::store::ImageStore;
use crate::unpack::{Names, PARALLEL_LAYERS};
use download::Failure;

impl ImageStore {
    /// Pulls `reference`, also if it is already here: the tag may have moved, and the credentials are checked.
    /// They are tried in order, then the login of `registries.yaml`, or none.
    pub async fn pull(
        &self,
        reference: &str,
        credentials: &[Credential],
    ) -> Result<Image, PullError> {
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
        let key = (name.to_string(), credentials.to_vec());
        self.inner
            .flights
            .join(key, Box::pin(self.pull_from_any(&name, credentials)))
            .await
    }

    async fn pull_from_any(
        &self,
        name: &Reference,
        credentials: &[Credential],
    ) -> Result<Image, PullError> {
        let registries = lock(&self.inner.registries).clone();
        let failed = |cause: String| PullError {
            reason: Reason::ErrImagePull,
            message: format!("failed to pull and unpack image \"{name}\": {cause}"),
        };
        let store = self.clone();
        let lease = blocking(move || store.inner.lease())
            .await
            .map_err(|error| failed(error.to_string()))?;
        let mut failures = Vec::new();
        'endpoints: for endpoint in
            registries.endpoints(&name.registry, self.inner.settings.disable_default_endpoint)
        {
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
                            documents: Mutex::default(),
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
                let text = format!("{}: {failure}", endpoint.host);
                if !failures.contains(&text) {
                    failures.push(text);
                }
                match failure {
                    Failure::Registry(error) if error.may_depend_on_login() => {}
                    Failure::Store(_) | Failure::Disk { .. } => break 'endpoints,
                    _ => break,
                }
            }
        }
        Err(failed(failures.join("; ")))
    }
}

/// One attempt, at one endpoint with one login.
struct Pull<'a> {
    store: &'a ImageStore,
    name: &'a Reference,
    repository: Repository,
    lease: &'a Lease,
    /// Manifests are kept in `ingest/` until the pull succeeds: fetching them at each retry would use up Docker Hub's limit.
    documents: Mutex<Vec<PathBuf>>,
}

impl Pull<'_> {
    async fn run(self, mut proofs: Vec<String>) -> Result<Image, Failure> {
        let (top, manifest) = match self.resolve().await? {
            (top, Some(manifest)) => (top, manifest),
            (top, None) => {
                let manifest = self.fetch_documents(&top).await?;
                let layers = futures::stream::iter(self.store.layers_of(&manifest).await?);
                let source = download::Source {
                    store: self.store,
                    repository: &self.repository,
                    name: self.name.name(),
                    lease: self.lease,
                };
                layers
                    .map(|(blob, diff)| source.layer(blob, diff))
                    .buffer_unordered(PARALLEL_LAYERS)
                    .try_collect::<()>()
                    .await?;
                (top, manifest)
            }
        };
        let mut references = vec![self.name.at(&top)];
        if self.name.digest.is_none() {
            references.push(self.name.to_string());
        }
        if !self.repository.has_sent_login() {
            proofs.clear();
        }
        let image = self
            .store
            .commit(
                manifest,
                Names {
                    references,
                    proofs,
                    moves_existing: true,
                },
                self.lease,
            )
            .await?;
        let documents = std::mem::take(&mut *lock(&self.documents));
        blocking(move || {
            documents
                .iter()
                .for_each(|path| _ = std::fs::remove_file(path))
        })
        .await;
        Ok(image)
    }

    /// The digest that the reference has now, and that of its manifest for this machine if the store has the image.
    async fn resolve(&self) -> Result<(String, Option<String>), Failure> {
        let wanted = self
            .name
            .digest
            .as_deref()
            .or(self.name.tag.as_deref())
            .unwrap_or("latest");
        let announced = self.repository.head(wanted).await?;
        if let Some(digest) = announced
            && self
                .name
                .digest
                .as_ref()
                .is_none_or(|wanted| *wanted == digest)
        {
            let manifest = self.known(&digest).await?;
            if manifest.is_some() || self.kept(&digest).await?.is_some() {
                return Ok((digest, manifest));
            }
        }
        let bytes = self.repository.manifest(wanted).await?;
        let digest = self
            .name
            .digest
            .clone()
            .unwrap_or_else(|| digest_of(&bytes));
        download::verify(&digest, digest_of(&bytes))?;
        let manifest = self.known(&digest).await?;
        if manifest.is_none() {
            self.keep(&digest, bytes).await?;
        }
        Ok((digest, manifest))
    }

    async fn known(&self, digest: &str) -> Result<Option<String>, Failure> {
        let store = self.store.clone();
        let lease = self.lease.clone();
        let reference = self.name.at(digest);
        blocking(move || {
            let _no_collection = store.inner.lease_all()?;
            let manifest = store.inner.index()?.references.remove(&reference);
            if let Some(manifest) = &manifest {
                store.inner.pin_image(&lease, manifest)?;
            }
            Ok(manifest)
        })
        .await
    }

    /// Stores the manifest for this machine and its configuration. Returns the manifest's digest.
    async fn fetch_documents(&self, top: &str) -> Result<String, Failure> {
        let (digest, document) = platform::select(self, top).await?;
        let manifest = self.manifest(&digest).await?;
        let config = self.config(&document.config.unwrap_or_default()).await?;
        let store = self.store.inner.clone();
        let lease = self.lease.clone();
        blocking(move || {
            let _no_collection = store.lease_all()?;
            store.blobs.put(&config)?;
            let digest = store.blobs.put(&manifest)?;
            store.pin_image(&lease, &digest)?;
            Ok(digest)
        })
        .await
    }

    async fn document_path(&self, digest: &str) -> Result<PathBuf, Failure> {
        let path = ingest::path(self.store.inner.blobs.ingest(), &self.name.name(), digest)
            .with_extension("json");
        lock(&self.documents).push(path.clone());
        let store = self.store.inner.clone();
        let lease = self.lease.clone();
        Ok(blocking(move || store.pin(&lease, &path).map(|()| path)).await?)
    }

    async fn kept(&self, digest: &str) -> Result<Option<Vec<u8>>, Failure> {
        let path = self.document_path(digest).await?;
        let digest = digest.to_owned();
        let read = move || {
            std::fs::read(path)
                .ok()
                .filter(|bytes| digest_of(bytes) == digest)
        };
        Ok(blocking(read).await)
    }

    /// Verifies `bytes`.
    async fn keep(&self, digest: &str, bytes: Vec<u8>) -> Result<Vec<u8>, Failure> {
        let path = self.document_path(digest).await?;
        let expected = digest.to_owned();
        blocking(move || {
            download::verify(&expected, digest_of(&bytes))?;
            let write = || {
                let mut file = std::fs::File::create(&path)?;
                crate::space::check(&file)?;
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
        self.store.inner.blobs.path(digest)?;
        match self.kept(digest).await? {
            Some(bytes) => Ok(bytes),
            None => {
                self.keep(digest, self.repository.manifest(digest).await?)
                    .await
            }
        }
    }

    async fn config(&self, blob: &Descriptor) -> Result<Vec<u8>, Failure> {
        self.store.inner.blobs.path(&blob.digest)?;
        match self.kept(&blob.digest).await? {
            Some(bytes) => Ok(bytes),
            None => {
                self.keep(&blob.digest, self.repository.config(&blob.digest).await?)
                    .await
            }
        }
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
