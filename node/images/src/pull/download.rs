//! Downloads one layer and unpacks it. A transfer goes on as long as each new connection brings more of it.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use caravel_http::Retry;

use crate::blobs::BlobError;
use crate::ingest::{self, Ingest};
use crate::layer::LayerError;
use crate::lease::Lease;
use crate::manifest::Descriptor;
use crate::platform::SelectError;
use crate::repository::{RegistryError, Repository};
use crate::spawn::blocking;
use crate::store::{ImageStore, StoreError};

/// Bytes that are collected for one write.
const BATCH: usize = 512 << 10;
/// How often to look whether another pull has finished the same layer.
const POLL: Duration = Duration::from_millis(50);

/// Why one attempt at a pull failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(transparent)]
    Select(#[from] SelectError),
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("write {path}: {source}")]
    Disk { path: PathBuf, source: io::Error },
}

pub(super) fn verify(expected: &str, actual: String) -> Result<(), BlobError> {
    if actual != expected {
        return Err(BlobError::WrongDigest {
            expected: expected.to_owned(),
            actual,
        });
    }
    Ok(())
}

pub(super) struct Source<'a> {
    pub store: &'a ImageStore,
    pub repository: &'a Repository,
    /// Of the repository, whichever mirror serves it.
    pub name: String,
    pub lease: &'a Lease,
}

impl Source<'_> {
    /// Stages the layer `diff`, unless the store has it.
    pub async fn layer(&self, blob: Descriptor, diff: String) -> Result<(), Failure> {
        let store = &self.store.inner;
        store.blobs.path(&blob.digest)?;
        let limit = store.settings.limits.bytes;
        if blob.size > limit {
            return Err(StoreError::Layer {
                digest: blob.digest,
                source: LayerError::TooLarge(limit),
            }
            .into());
        }
        let path = ingest::path(store.blobs.ingest(), &self.name, &blob.digest);
        let Some(ingest) = self.claim(&path, &blob, &diff).await? else {
            return Ok(());
        };
        let ingest = self.download(ingest, &blob).await?;
        let unpacked = self.store.unpack(path, blob.digest, diff, self.lease).await;
        // After any other failure the download stays, so that a retry does not repeat it.
        if unpacked.as_ref().err().is_none_or(is_disk_full) {
            blocking(move || ingest.delete()).await;
        }
        Ok(unpacked?)
    }

    /// Waits for another pull of the same layer. `None` if the store has it.
    async fn claim(
        &self,
        path: &std::path::Path,
        blob: &Descriptor,
        diff: &str,
    ) -> Result<Option<Ingest>, Failure> {
        loop {
            let store = self.store.clone();
            let (path, blob, diff) = (path.to_owned(), blob.clone(), diff.to_owned());
            let lease = self.lease.clone();
            let claimed = blocking(move || -> Result<_, Failure> {
                if store.inner.has_layer(&diff)? {
                    return Ok(Some(None));
                }
                store.inner.pin(&lease, &path)?;
                let ingest =
                    Ingest::open(&path, &blob).map_err(|source| Failure::Disk { path, source })?;
                Ok(ingest.map(Some))
            });
            match claimed.await? {
                Some(ingest) => return Ok(ingest),
                None => tokio::time::sleep(POLL).await,
            }
        }
    }

    /// Returns the complete and verified blob.
    async fn download(&self, mut ingest: Ingest, blob: &Descriptor) -> Result<Ingest, Failure> {
        loop {
            let is_resumed = ingest.length() > 0;
            ingest = self.transfer(ingest, blob).await?;
            let Err(mismatch) = verify(&blob.digest, ingest.digest()) else {
                return Ok(ingest);
            };
            if !is_resumed {
                blocking(move || ingest.delete()).await;
                return Err(mismatch.into());
            }
            // A power cut may have damaged the earlier part.
            ingest = self.on_disk(ingest, Ingest::clear).await?;
        }
    }

    async fn transfer(&self, mut ingest: Ingest, blob: &Descriptor) -> Result<Ingest, Failure> {
        let mut retry = Retry::new();
        while ingest.length() < blob.size {
            let before = ingest.length();
            let mut body = self.repository.blob(blob, before).await?;
            let outcome = loop {
                let mut batch = Vec::with_capacity(2 * BATCH);
                let outcome = body.read(&mut batch, BATCH).await;
                if ingest.length() + batch.len() as u64 > blob.size {
                    blocking(move || ingest.delete()).await;
                    return Err(BlobError::TooLong(blob.size).into());
                }
                ingest = self
                    .on_disk(ingest, move |ingest| ingest.append(&batch))
                    .await?;
                if !matches!(outcome, Ok(true)) {
                    break outcome;
                }
            };
            if ingest.length() > before {
                retry.progress();
            }
            // A manifest may overstate the size; the digest decides.
            if ingest.length() == blob.size || outcome.is_ok() && ingest.digest() == blob.digest {
                break;
            }
            if !retry.wait(None).await {
                return Err(outcome.err().unwrap_or(RegistryError::Truncated).into());
            }
        }
        Ok(ingest)
    }

    /// A failure deletes the download, which frees its space.
    async fn on_disk(
        &self,
        mut ingest: Ingest,
        work: impl FnOnce(&mut Ingest) -> io::Result<()> + Send + 'static,
    ) -> Result<Ingest, Failure> {
        let done = blocking(move || match work(&mut ingest) {
            Ok(()) => Ok(ingest),
            Err(error) => {
                ingest.delete();
                Err(error)
            }
        });
        done.await.map_err(|source| Failure::Disk {
            path: self.store.inner.blobs.ingest().to_owned(),
            source,
        })
    }
}

fn is_disk_full(error: &StoreError) -> bool {
    let first: &dyn std::error::Error = error;
    let mut causes = std::iter::successors(Some(first), |cause| cause.source());
    causes.any(|cause| {
        cause
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::StorageFull)
    })
}
