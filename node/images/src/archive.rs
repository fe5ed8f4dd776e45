//! Imports images from archives: OCI layouts and `docker save` output, plain or compressed.
//!
//! An archive is read once, sequentially. Each file is stored as a blob under its actual digest,
//! whatever its name claims, and the manifests are then resolved by digest. Nothing is written
//! outside the store.

mod directory;
mod layout;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use caravel_host::spawn_blocking;
use futures::{StreamExt, TryStreamExt};

use crate::formats::compression::{BUFFER_BYTES, Window, decompressed};
use crate::formats::tarball::{Kind, Reader};
use crate::image::Image;
use crate::store::blobs::Blobs;
use crate::store::lease::Lease;
use crate::store::{ImageStore, StoreError};
use crate::unpack::rooted::clean;
use crate::unpack::{IndexEntry, PARALLEL_LAYERS};
use layout::LayoutError;

const MAX_FILES: usize = 100_000;

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("import {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("import {path}: the file is truncated, or is not a tar archive")]
    Truncated { path: PathBuf },
    #[error("import {path}: {source}")]
    Layout { path: PathBuf, source: LayoutError },
    #[error("import {path}: {source}")]
    Store { path: PathBuf, source: StoreError },
}

impl ImageStore {
    /// Imports every image of the archive at `path`. Any pod may use these images, and they are
    /// pinned until they are removed.
    pub async fn import(&self, path: &Path) -> Result<Vec<Image>, ImportError> {
        let (moves_existing_tags, is_pinned) = (true, true);
        self.import_archive(path, moves_existing_tags, is_pinned)
            .await
    }

    /// Like [`Self::import`], for images that garbage collection may delete, as it does pulled ones.
    pub async fn import_unpinned(&self, path: &Path) -> Result<Vec<Image>, ImportError> {
        let (moves_existing_tags, is_pinned) = (true, false);
        self.import_archive(path, moves_existing_tags, is_pinned)
            .await
    }

    /// `moves_existing_tags` says whether a tag that already names another image is moved to the
    /// imported image.
    async fn import_archive(
        &self,
        path: &Path,
        moves_existing_tags: bool,
        is_pinned: bool,
    ) -> Result<Vec<Image>, ImportError> {
        let store_error = |source| ImportError::Store {
            path: path.to_owned(),
            source,
        };
        let store = self.clone();
        // Garbage collection would delete blobs that are not in the index yet.
        let lease = spawn_blocking(move || store.inner.block_gc())
            .await
            .map_err(store_error)?;
        let blobs = self.inner.blobs.clone();
        let archive = path.to_owned();
        let reading = spawn_blocking(move || {
            let files = match read(&blobs, &archive) {
                Ok(files) => files,
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(ImportError::Truncated { path: archive });
                }
                Err(source) => {
                    return Err(ImportError::Read {
                        path: archive,
                        source,
                    });
                }
            };
            layout::images(&blobs, &files, &archive).map_err(|source| ImportError::Layout {
                path: archive,
                source,
            })
        });
        let mut images = Vec::new();
        for (manifest, references) in reading.await? {
            let entry = IndexEntry {
                references,
                // No credentials are recorded, so any pod may use the image.
                proofs: Vec::new(),
                moves_existing_tags,
                is_shared: true,
                // The tag was not resolved by another node.
                is_peer_tag: false,
                is_pinned,
            };
            images.push(
                self.import_image(manifest, entry, &lease)
                    .await
                    .map_err(store_error)?,
            );
        }
        Ok(images)
    }

    /// Unpacks the layers of a stored manifest, and adds the image to the index.
    async fn import_image(
        &self,
        manifest: String,
        entry: IndexEntry,
        lease: &Lease,
    ) -> Result<Image, StoreError> {
        let layers = self.layers_of(&manifest).await?;
        let unpacks = futures::stream::iter(layers).map(|(blob, diff_id)| async move {
            let file = self.inner.blobs.path(&blob.digest)?;
            self.unpack(file, blob.digest, diff_id, lease).await
        });
        unpacks
            .buffer_unordered(PARALLEL_LAYERS)
            .try_collect::<()>()
            .await?;
        self.commit(manifest, entry, lease).await
    }

    /// Imports each archive in `directory` that is new or has changed since its last import. One
    /// archive's failure does not stop the others.
    pub async fn import_directory(&self, directory: &Path) -> Vec<Result<Vec<Image>, ImportError>> {
        let store = self.inner.clone();
        let directory = directory.to_owned();
        let changed = move || directory::changed(store.root(), &directory, store.is_sharing());
        let mut results = Vec::new();
        for archive in spawn_blocking(changed).await {
            // `was_imported` means that the unchanged file is imported again, for example because
            // image sharing was turned on. Its tags may since have moved to newer images, and must
            // not be moved back.
            // These images are pinned by their archive instead.
            let is_pinned = false;
            let result = self
                .import_archive(&archive.path, !archive.was_imported, is_pinned)
                .await;
            if let Ok(images) = &result {
                let root = self.inner.root().to_owned();
                let ids = images.iter().map(|image| image.id.clone()).collect();
                spawn_blocking(move || directory::record(&root, archive, ids)).await;
            }
            results.push(result);
        }
        results
    }

    /// Returns the IDs of the images that [`Self::import`] imported, and of those from
    /// [`Self::import_directory`] whose archives still exist. They must not be garbage collected,
    /// because there may be no registry that has them.
    pub fn pinned(&self) -> std::collections::BTreeSet<String> {
        let mut ids = directory::pinned(self.inner.root());
        // Without a readable index, no image can be listed or removed either.
        let index = self.inner.index().unwrap_or_default();
        let manifests = index.pinned().filter_map(|name| index.references.get(name));
        let images = manifests.filter_map(|manifest| self.inner.image(manifest).ok());
        ids.extend(images.map(|image| image.id));
        ids
    }
}

/// Stores every file of the archive as a blob. Returns the digests by file name, with links
/// resolved.
fn read(blobs: &Blobs, path: &Path) -> io::Result<BTreeMap<PathBuf, String>> {
    let content = decompressed(File::open(path)?, Window::Largest)?;
    let mut archive = Reader::new(BufReader::with_capacity(BUFFER_BYTES, content));
    let mut files = BTreeMap::new();
    let mut links = Vec::new();
    while let Some(header) = archive.next_header()? {
        let name = clean(Path::new(OsStr::from_bytes(&header.name)));
        let link = Path::new(OsStr::from_bytes(&header.link));
        if files.len() + links.len() >= MAX_FILES {
            return Err(io::Error::other(format!(
                "it has more than {MAX_FILES} files"
            )));
        }
        match header.kind {
            Kind::File => {
                let writer = blobs.writer(header.size).map_err(io::Error::other)?;
                let mut writer = io::BufWriter::with_capacity(BUFFER_BYTES, writer);
                io::copy(&mut archive, &mut writer)?;
                let writer = writer
                    .into_inner()
                    .map_err(io::IntoInnerError::into_error)?;
                files.insert(name, writer.finish().map_err(io::Error::other)?);
            }
            Kind::HardLink => links.push((clean(link), name)),
            Kind::Symlink => links.push((clean(&name.join("..").join(link)), name)),
            _ => {}
        }
    }
    for (target, name) in links {
        if let Some(digest) = files.get(&target).cloned() {
            files.insert(name, digest);
        }
    }
    Ok(files)
}
