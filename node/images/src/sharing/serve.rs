//! Serves images from this node's image store to a peer (another node).
//!
//! An image's OCI index, manifest and configuration are sent only if the image is *shared*:
//! imported, or pulled without any credential.
//!
//! A layer is sent only for a valid *ticket*: a hash of the peer's name and the layer's diff ID
//! (the digest of its uncompressed tar). The diff IDs are listed in the image's configuration, so a
//! ticket proves that the peer has read that configuration. If the image is not shared, the request
//! must also name the image's repository.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;

use serde::Serialize;
use sha2::{Digest, Sha256};

use super::{Offer, PeerRequest, ticket};
use crate::formats::manifest::MAX_DOCUMENT_BYTES;
use crate::store::index;
use crate::store::lease::Lease;
use crate::store::{ImageStore, StoreError, StoreState};
use crate::unpack::tar_split::Assembler;

/// The zstd level. It is fast enough for a small CPU, and about as compact as gzip.
const COMPRESSION_LEVEL: i32 = 1;

type Response = Option<Box<dyn Read + Send>>;

impl ImageStore {
    /// Returns the response to the authenticated node `peer`, or `None` if the item is missing or
    /// the peer may not have it. This call blocks, and so does reading the response.
    pub fn respond(&self, peer: &str, request: &PeerRequest) -> Result<Response, StoreError> {
        let store = &self.inner;
        match request {
            PeerRequest::Resolve { tag } => Ok(store.offer(tag)?.as_ref().and_then(json)),
            PeerRequest::Document { repository, digest } => store.document(repository, digest),
            // The peer asks which of these layers this node can send.
            PeerRequest::Inventory {
                repository,
                tickets,
            } => {
                let layers = store.layers_for(peer, repository)?;
                // A layer can be sent only if its tar can be rebuilt (see `upload`).
                let can_send = |ticket: &&String| {
                    let Some(diff_id) = layers.get(*ticket) else {
                        return false;
                    };
                    store
                        .tar_split_path(diff_id)
                        .is_ok_and(|path| path.exists())
                };
                Ok(json(&Vec::from_iter(tickets.iter().filter(can_send))))
            }
            PeerRequest::Layer { repository, ticket } => {
                match store.layers_for(peer, repository)?.remove(ticket) {
                    Some(diff_id) => store.upload(diff_id),
                    None => Ok(None),
                }
            }
        }
    }
}

fn json(value: &impl Serialize) -> Response {
    Some(Box::new(io::Cursor::new(serde_json::to_vec(value).ok()?)))
}

impl StoreState {
    /// Describes the image that has this tag. A tag that this node itself got from a peer is not
    /// offered, so that a false tag does not spread.
    fn offer(&self, tag: &str) -> Result<Option<Offer>, StoreError> {
        let index = self.index()?;
        let Some(manifest_digest) = index.references.get(tag) else {
            return Ok(None);
        };
        if index.peer_tags.contains(tag) {
            return Ok(None);
        }
        let id = self.image(manifest_digest)?.id;
        let config = self.blobs.read(&id, MAX_DOCUMENT_BYTES)?;
        Ok(Some(Offer {
            id,
            platform: crate::formats::json::from_slice(&config).unwrap_or_default(),
            manifest: index
                .is_shared(tag, manifest_digest)
                .then(|| manifest_digest.clone()),
        }))
    }

    /// Returns the OCI index, manifest or configuration with this digest, if it belongs to a shared
    /// image of `repository`.
    fn document(&self, repository: &str, digest: &str) -> Result<Response, StoreError> {
        // The store's own index maps image names to the digests of their manifests.
        let index = self.index()?;
        let shares_document = |(name, manifest_digest): (&String, &String)| {
            if index::repository(name) != repository || !index.is_shared(name, manifest_digest) {
                return false;
            }
            let digest_in_name = name.split_once('@').map(|(_, after)| after);
            // The three comparisons find the manifest, the OCI index (named as `repo@digest`), and
            // the configuration, whose digest is the image's ID.
            manifest_digest == digest
                || digest_in_name == Some(digest)
                || self
                    .image(manifest_digest)
                    .is_ok_and(|image| image.id == digest)
        };
        if !index.references.iter().any(shares_document) {
            return Ok(None);
        }
        match self.blobs.read(digest, MAX_DOCUMENT_BYTES) {
            Ok(bytes) => Ok(Some(Box::new(io::Cursor::new(bytes)))),
            Err(crate::store::blobs::BlobError::Missing(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the diff IDs, by ticket, of the layers that `peer` may download for an image of
    /// `repository`.
    fn layers_for(
        &self,
        peer: &str,
        repository: &str,
    ) -> Result<BTreeMap<String, String>, StoreError> {
        let index = self.index()?;
        let images = index.references.iter().filter(|(name, manifest_digest)| {
            index::repository(name) == repository || index.is_shared(name, manifest_digest)
        });
        let layers = images
            .filter_map(|(_, manifest_digest)| self.image(manifest_digest).ok())
            .flat_map(|image| image.layers);
        // A layer's directory is named after its diff ID.
        let diff_ids =
            layers.filter_map(|path| Some(format!("sha256:{}", path.file_name()?.to_str()?)));
        Ok(diff_ids
            .map(|diff_id| (ticket(peer, &diff_id), diff_id))
            .collect())
    }

    /// Returns the layer as a zstd-compressed tar. The tar is rebuilt from the unpacked files and
    /// the layer's tar-split *record*, a file that holds everything in the tar except the files'
    /// contents. Returns `None` if the layer has no record.
    fn upload(&self, diff_id: String) -> Result<Response, StoreError> {
        let root = self.layer_path(&diff_id)?;
        let record = self.tar_split_path(&diff_id)?;
        let lease = self.lease()?;
        self.pin(&lease, &root)?;
        let failed = |source| StoreError::Io {
            operation: "read",
            path: record.clone(),
            source,
        };
        let tar = match Assembler::open(&record, &root) {
            Ok(tar) => tar,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(failed(error)),
        };
        let upload = Upload {
            tar,
            hash: Some(Sha256::new()),
            diff_id,
            record: record.clone(),
            _lease: lease,
        };
        let encoder = zstd::stream::read::Encoder::new(upload, COMPRESSION_LEVEL);
        Ok(Some(Box::new(encoder.map_err(failed)?)))
    }
}

/// Streams a layer's tar while verifying it. A layer that turns out to be damaged on disk is not
/// offered again.
struct Upload {
    tar: Assembler,
    /// The hash of what was sent so far. It becomes `None` at the end of the stream.
    hash: Option<Sha256>,
    diff_id: String,
    record: PathBuf,
    /// Protects the layer from garbage collection.
    _lease: Lease,
}

impl Upload {
    /// Deletes the layer's record, so that the layer is no longer offered.
    fn withdraw(&self) {
        tracing::error!(
            layer = self.diff_id,
            "an image layer is damaged on this node's disk, and is no longer sent to peers"
        );
        let _ = fs::remove_file(&self.record);
    }
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
        let read = self.tar.read(buffer).inspect_err(|error| {
            if matches!(error.kind(), InvalidData | NotFound | UnexpectedEof) {
                self.withdraw();
            }
        })?;
        if let Some(hash) = &mut self.hash {
            hash.update(&buffer[..read]);
        }
        let is_at_end = read == 0 && !buffer.is_empty();
        if is_at_end && let Some(hash) = self.hash.take() {
            let sent_diff_id = format!("sha256:{}", hex::encode(hash.finalize()));
            if sent_diff_id != self.diff_id {
                self.withdraw();
            }
        }
        Ok(read)
    }
}
