//! Downloads layers, from peers (other nodes) or else from the registry, and unpacks them. An
//! interrupted transfer from a registry is resumed for as long as each new connection makes
//! progress.
//!
//! To *stage* a layer is to unpack it under a temporary name, until its whole image is added to the
//! store.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use caravel_host::spawn_blocking;
use caravel_http::Retry;
use futures::{StreamExt, TryStreamExt};

use super::failure::Failure;
use super::peers::{Inventories, Swarm};
use crate::formats::manifest::Descriptor;
use crate::pull::repository::{RegistryError, Repository};
use crate::sharing::{Origin, Peers};
use crate::store::blobs::BlobError;
use crate::store::ingest::{self, PartialDownload};
use crate::store::lease::Lease;
use crate::store::{ImageStore, StoreError};
use crate::unpack::PARALLEL_LAYERS;
use crate::unpack::layer::LayerError;

/// How many bytes are buffered for one write.
const WRITE_BATCH_BYTES: usize = 512 << 10;
/// How often to check whether another pull has finished the same layer.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn verify(expected: &str, actual: String) -> Result<(), BlobError> {
    if actual != expected {
        return Err(BlobError::WrongDigest {
            expected: expected.to_owned(),
            actual,
        });
    }
    Ok(())
}

/// The result of one attempt to lock a layer's download file.
#[allow(
    clippy::large_enum_variant,
    reason = "the value is matched at once, and never stored"
)]
enum LockAttempt {
    Locked(PartialDownload),
    HeldByAnotherPull,
    LayerIsStored,
}

/// The places from which one pull may download its layers.
pub(super) struct LayerSources<'a> {
    pub store: &'a ImageStore,
    pub registry: Option<&'a Repository>,
    pub peers: Option<&'a dyn Peers>,
    /// The repository's original name, even if a mirror serves it.
    pub name: String,
    /// Protects the files that this pull pins from garbage collection.
    pub lease: &'a Lease,
}

impl LayerSources<'_> {
    /// Downloads and stages the missing layers of a stored manifest, and returns where they came
    /// from. `swarm` is the set of peers to try before the registry.
    pub async fn download_layers(
        &self,
        manifest: &str,
        swarm: Option<&Swarm<'_>>,
    ) -> Result<BTreeSet<Origin>, Failure> {
        let layers = self.store.layers_of(manifest).await?;
        // The inventories tell which peer has which layer.
        let inventories = swarm.map(|swarm| swarm.inventories(&layers));
        let mut downloads = futures::stream::iter(layers)
            .map(|(blob, diff_id)| {
                Box::pin(self.download_layer(blob, diff_id, inventories.as_ref()))
            })
            .buffer_unordered(PARALLEL_LAYERS);
        let mut origins = BTreeSet::new();
        while let Some(origin) = downloads.try_next().await? {
            let Some(origin) = origin else {
                // The store already had the layer.
                continue;
            };
            if let Some(peers) = self.peers {
                peers.received(&origin);
            }
            origins.insert(origin);
        }
        Ok(origins)
    }

    /// Downloads and stages a layer, and returns where it came from, or `None` if the store has it.
    /// `diff_id` is the digest of the layer's uncompressed tar.
    async fn download_layer(
        &self,
        blob: Descriptor,
        diff_id: String,
        inventories: Option<&Inventories<'_>>,
    ) -> Result<Option<Origin>, Failure> {
        let store = &self.store.inner;
        // `path` fails for a malformed digest. Its result is not needed.
        store.blobs.path(&blob.digest)?;
        let limit = store.settings.limits.bytes;
        if blob.size > limit {
            return Err(StoreError::Layer {
                digest: blob.digest,
                source: LayerError::TooLarge(limit),
            }
            .into());
        }
        let path = ingest::path(store.blobs.download_directory(), &self.name, &blob.digest);
        // The download file, `partial`, may hold the bytes of an interrupted registry download.
        let Some(partial) = self.lock_download(&path, &blob, &diff_id).await? else {
            return Ok(None);
        };
        // Try the peers first. A layer from a peer is staged directly, without the download file.
        if let Some(inventories) = inventories {
            let sender = inventories
                .download_layer(&blob, &diff_id, self.lease)
                .await?;
            if let Some(sender) = sender {
                spawn_blocking(move || partial.delete()).await;
                return Ok(Some(Origin::Peer(sender)));
            }
            if self.registry.is_none() {
                // A file with data is kept, so that a later download from the registry can resume.
                if partial.length() == 0 {
                    spawn_blocking(move || partial.delete()).await;
                }
                return Err(inventories.missing(&diff_id));
            }
        }
        let registry = self.registry.ok_or(BlobError::Missing(diff_id.clone()))?;
        let partial = self.download(registry, partial, &blob).await?;
        let unpacked = self
            .store
            .unpack(path, blob.digest, diff_id, self.lease)
            .await;
        // Delete the downloaded file after success, or to free a full disk. After any other failure
        // the file is kept, so that a retry need not download it again.
        if unpacked.is_ok() || unpacked.as_ref().is_err_and(is_disk_full) {
            spawn_blocking(move || partial.delete()).await;
        }
        unpacked?;
        Ok(Some(Origin::Registry(registry.host.clone())))
    }

    /// Locks the layer's download, and waits while another pull holds the lock. Returns `None` if
    /// the store has the layer.
    async fn lock_download(
        &self,
        path: &std::path::Path,
        blob: &Descriptor,
        diff_id: &str,
    ) -> Result<Option<PartialDownload>, Failure> {
        loop {
            let store = self.store.clone();
            let (path, blob, diff_id) = (path.to_owned(), blob.clone(), diff_id.to_owned());
            let lease = self.lease.clone();
            let attempt = spawn_blocking(move || -> Result<LockAttempt, Failure> {
                if store.inner.has_layer(&diff_id)? {
                    return Ok(LockAttempt::LayerIsStored);
                }
                store.inner.pin(&lease, &path)?;
                let partial = PartialDownload::open(&path, &blob)
                    .map_err(|source| Failure::Disk { path, source })?;
                Ok(partial.map_or(LockAttempt::HeldByAnotherPull, LockAttempt::Locked))
            });
            match attempt.await? {
                LockAttempt::Locked(partial) => return Ok(Some(partial)),
                LockAttempt::LayerIsStored => return Ok(None),
                LockAttempt::HeldByAnotherPull => {}
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
    }

    /// Returns the complete and verified blob. If a resumed download has the wrong digest, it is
    /// repeated once from the start. Any other wrong digest is an error.
    async fn download(
        &self,
        registry: &Repository,
        mut partial: PartialDownload,
        blob: &Descriptor,
    ) -> Result<PartialDownload, Failure> {
        loop {
            let is_resumed = partial.length() > 0;
            partial = self.transfer(registry, partial, blob).await?;
            let Err(mismatch) = verify(&blob.digest, partial.digest()) else {
                return Ok(partial);
            };
            if !is_resumed {
                spawn_blocking(move || partial.delete()).await;
                return Err(mismatch.into());
            }
            // The file began with bytes from an earlier pull, which a power cut may have damaged.
            // Empty the file, and download the whole blob.
            partial = self.on_disk(partial, PartialDownload::clear).await?;
        }
    }

    /// Appends the rest of the blob to `partial`. Each round of the outer loop is one request,
    /// which resumes where the previous one was interrupted.
    async fn transfer(
        &self,
        registry: &Repository,
        mut partial: PartialDownload,
        blob: &Descriptor,
    ) -> Result<PartialDownload, Failure> {
        let mut retry = Retry::new();
        while partial.length() < blob.size {
            let resumed_at = partial.length();
            let mut body = registry.blob(blob, resumed_at).await?;
            // Write the response to disk in batches, until it ends or the connection breaks.
            let read_error = loop {
                let mut batch = Vec::with_capacity(2 * WRITE_BATCH_BYTES);
                let has_more = body.read(&mut batch, WRITE_BATCH_BYTES).await;
                if partial.length() + batch.len() as u64 > blob.size {
                    spawn_blocking(move || partial.delete()).await;
                    return Err(BlobError::TooLong(blob.size).into());
                }
                partial = self
                    .on_disk(partial, move |partial| partial.append(&batch))
                    .await?;
                match has_more {
                    Ok(true) => {}
                    Ok(false) => break None,
                    Err(error) => break Some(error),
                }
            };
            if partial.length() > resumed_at {
                retry.progress();
            }
            // A manifest may overstate the size, so a shorter blob is complete if its digest
            // matches.
            let is_complete = partial.length() == blob.size
                || (read_error.is_none() && partial.digest() == blob.digest);
            if is_complete {
                break;
            }
            if !retry.wait(None).await {
                return Err(read_error.unwrap_or(RegistryError::Truncated).into());
            }
        }
        Ok(partial)
    }

    /// Runs `work` on a blocking thread. If it fails, the download is deleted to free its space.
    async fn on_disk(
        &self,
        mut partial: PartialDownload,
        work: impl FnOnce(&mut PartialDownload) -> io::Result<()> + Send + 'static,
    ) -> Result<PartialDownload, Failure> {
        let done = spawn_blocking(move || match work(&mut partial) {
            Ok(()) => Ok(partial),
            Err(error) => {
                partial.delete();
                Err(error)
            }
        });
        done.await.map_err(|source| Failure::Disk {
            path: self.store.inner.blobs.download_directory().to_owned(),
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
